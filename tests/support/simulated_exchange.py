"""Ranks that gossip in memory at different speeds, and the files they write."""

from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from galampi.gossip.averaging import PushSum, UniformAverage
from galampi.gossip.gossip import Gossip
from galampi.gossip.topology import complete, exponential, ring
from galampi.job import dump_job, parse_job
from galampi.results.job_file import JobFile
from galampi.results.parameter_sketch import Sketch
from galampi.results.schema import UpdateRow
from galampi.results.writer import RankWriter, Restart
from support.mailboxes import MemoryMailboxes

NUM_PARAMETERS = 16
SKETCH_EVERY_S = 0.3


@dataclass
class Simulated:
    """Steps and parameters after each update, by [rank][update]."""

    start: np.ndarray
    steps: list = field(default_factory=list)
    states: list = field(default_factory=list)


def simulate(
    out: Path,
    *,
    num_ranks,
    slowness,
    settings=None,
    kind="random",
    end_s=12.0,
    num_rows_missing=None,
    restart_at=None,
    is_drained=False,
    jitter=0.5,
) -> Simulated:
    """Simulate a run and write its files.

    Args:
        out: Folder of the run.
        num_ranks: Number of ranks.
        slowness: Mean duration of each rank's updates, in tenths of a second.
        settings: Job settings.
        kind: Steps of "random" directions, or of ranks that move "apart" along a line.
        end_s: Job time at the end.
        num_rows_missing: Number of final rows to omit for each rank, as in a file that is being written.
        restart_at: Update of each rank after which all messages are lost and weights are 1 again.
        is_drained: Whether the restart first averages the messages in flight and keeps the weights.
        jitter: Maximum relative deviation of an update's duration from its mean.
    """
    job = parse_job("", "test", {"name": "simulated", **(settings or {})})
    rng = np.random.default_rng(5)
    topology = {"exponential": exponential, "ring": ring, "complete": complete}[job.gossip.topology](num_ranks)
    mailboxes = MemoryMailboxes(topology)

    def join(rank, weight=1.0):
        mixing = UniformAverage()
        if job.gossip.method != "gala":
            mixing = PushSum()
            mixing.weight = weight
        return Gossip(mailboxes.ends[rank], mixing, all_peers=job.gossip.peers == "all")

    gossips = [join(rank) for rank in range(num_ranks)]
    start = rng.normal(size=NUM_PARAMETERS).astype(np.float32)
    z = [start.copy() for _ in range(num_ranks)]
    simulated = Simulated(start, [[] for _ in z], [[] for _ in z])
    rows: list[list[dict]] = [[] for _ in z]
    totals = np.zeros((num_ranks, 3), np.int64)
    # End time of each rank's next update.
    clock = np.array([0.01 * rank + 0.1 * slowness[rank] for rank in range(num_ranks)])
    has_restarted = False
    while clock.min() < end_s:
        rank = int(clock.argmin())
        if restart_at is not None and not has_restarted and min(map(len, rows)) >= restart_at:
            has_restarted = True
            weights = [1.0] * num_ranks
            if is_drained:
                for each in range(num_ranks):
                    gossips[each].drain(z[each])
                weights = [each.mixing.weight for each in gossips]
            mailboxes = MemoryMailboxes(topology)
            totals += [[each.sent.sum(), each.received.sum(), each.skipped.sum()] for each in gossips]
            gossips = [join(each, weights[each]) for each in range(num_ranks)]
            restarts = [len(each) for each in rows]
        step = rng.normal(size=NUM_PARAMETERS) * rng.lognormal()
        if kind == "apart":
            step = np.ones(NUM_PARAMETERS) * (-1) ** rank * rng.lognormal()
        step = step.astype(np.float32)
        time_s = float(clock[rank])
        clock[rank] += 0.1 * slowness[rank] * rng.uniform(1 - jitter, 1 + jitter)
        gossip = gossips[rank]
        step_scale = gossip.before_step(z[rank], time_s)
        step *= np.float32(step_scale)
        z[rank] += step
        age_s = gossip.after_step(z[rank], len(rows[rank]) + 1, time_s)
        in_peers = topology.in_peers(rank)
        sent, received, skipped = totals[rank] + [gossip.sent.sum(), gossip.received.sum(), gossip.skipped.sum()]
        norm = float(np.linalg.norm(step))
        rows[rank].append(
            {
                "time_s": time_s,
                "step_norm": norm,
                "grad_norm": 0.001 * norm / step_scale,
                "step_scale": step_scale,
                "step_weight": gossip.mixing.step_weight,
                "moved": gossip.mixing.moved,
                "weight": gossip.mixing.weight,
                "sent": int(sent),
                "received": int(received),
                "skipped": int(skipped),
                "message_age_s": age_s,
                "averaged": [(in_peers[edge], update, share) for edge, update, share in gossip.averaged],
            }
        )
        simulated.steps[rank].append(step)
        simulated.states[rank].append(z[rank].copy())
    JobFile.create(out, {"job_toml": dump_job(job)}, num_ranks)
    for rank in range(num_ranks):
        missing = (num_rows_missing or [0] * num_ranks)[rank]
        write_rank(
            out / f"rank-{rank:04d}.h5",
            rank,
            rows[rank][: len(rows[rank]) - missing],
            simulated.states[rank],
            out_peers=topology.out_peers(rank),
            restart_after=restarts[rank] if restart_at is not None else None,
            weights_restarted=not is_drained,
        )
    return simulated


def write_rank(path, rank, rows, states, *, out_peers, restart_after=None, weights_restarted=True):
    """Write a rank's file: rows of updates, and sketches of the parameters."""
    sketch = Sketch(1 << 14, NUM_PARAMETERS)
    settings = {"rank": rank, "sketch": sketch, "attributes": {"out_peers": out_peers}}
    columns = ("policy_loss", "value_loss", "entropy", "env_s", "act_s", "learn_s", "gossip_s", "record_s")
    columns += ("clipped_actions", "gradient_ratio")
    writer = RankWriter(path, **settings)
    sketch_due_s = 0.0
    for update, row in enumerate(rows, 1):
        constant = dict.fromkeys(columns, 0.0)
        values = dict(row)
        writer.write_messages(update, [(*message, 1, 1) for message in values.pop("averaged")])
        writer.write_update(UpdateRow(update=update, env_steps=update, learning_rate=1e-3, **constant, **values))
        if row["time_s"] >= sketch_due_s:
            sketch_due_s = (row["time_s"] // SKETCH_EVERY_S + 1) * SKETCH_EVERY_S
            writer.write_sketch(update, row["time_s"], sketch(states[update - 1]))
        if update == restart_after:
            position = writer.position()
            writer.close()
            restart = Restart(update=update, time_s=row["time_s"], reason="test", weights_restarted=weights_restarted)
            writer = RankWriter(path, **settings, resume_at=position, restart=restart)
    writer.close()
