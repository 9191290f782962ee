"""Generated runs, for tests of the commands that read runs."""

from pathlib import Path

import numpy as np

from galampi.job import dump_job, parse_job
from galampi.results import open_run
from galampi.results.job_file import JobFile
from galampi.results.parameter_sketch import Sketch
from galampi.results.schema import UpdateRow
from galampi.results.writer import RankWriter

NUM_PARAMETERS = 500
_RANK_FILES: dict[str, list[bytes]] = {}


def make_run(
    out: Path,
    *,
    num_ranks: int = 2,
    num_updates: int = 200,
    settings: dict[str, str] | None = None,
    status: str = "finished",
    sketches: bool = True,
    energy_j: dict[int, dict[str, float]] | None = None,
    unread: str = "RAPL: no zones",
    attributes: dict[str, str] | None = None,
    hostname: str = "node-1",
    slope: float = 1.0,
    spread: float = 0.1,
    lost_after: dict[str, int] | None = None,
    bytes_per_update: int = 0,
) -> Path:
    """Write a run whose returns rise and whose ranks stay about 0.1 from their mean.

    Args:
        out: Run folder.
        num_ranks: Number of ranks.
        num_updates: Number of updates per rank; each takes 0.1 s and 80 env steps.
        settings: Job settings.
        status: Status in job.h5.
        sketches: Whether there are sketches.
        energy_j: Total energy of each source, by the rank that reads it.
        unread: Unreadable energy sources, with the reason.
        attributes: Additional attributes of job.h5.
        hostname: Host name of all ranks.
        slope: Rise of the return with each update.
        spread: Distance of each rank's parameters from a common vector.
        lost_after: Update after which an energy source is no longer read.
        bytes_per_update: Bytes that a rank sends in each update; -1 for a run of an earlier release.
    """
    job = parse_job("", "test", {"environment.id": "CartPole-v1", "name": "made", **(settings or {})})
    JobFile.create(out, {"job_toml": dump_job(job), "argv": ["galampi"], **(attributes or {})}, num_ranks)
    described = num_ranks, num_updates, job.seed, job.record.every_updates, sketches, energy_j, unread, hostname
    described += slope, spread, lost_after, bytes_per_update
    # Tests share the rank files, which take most of the time to write.
    if repr(described) not in _RANK_FILES:
        _write_ranks(out, *described)
        _RANK_FILES[repr(described)] = [(out / f"rank-{rank:04d}.h5").read_bytes() for rank in range(num_ranks)]
    for rank, content in enumerate(_RANK_FILES[repr(described)]):
        (out / f"rank-{rank:04d}.h5").unlink(missing_ok=True)
        (out / f"rank-{rank:04d}.h5").write_bytes(content)
    if status != "running":
        run = open_run(out)
        JobFile.create(out, {**run.attributes, "status": status}, num_ranks)
    return out


def _write_ranks(
    out,
    num_ranks,
    num_updates,
    seed,
    thinning,
    sketches,
    energy_j,
    unread,
    hostname,
    slope,
    spread,
    lost_after,
    bytes_per_update,
):
    rng = np.random.default_rng(seed)
    sketch = Sketch(64, NUM_PARAMETERS) if sketches else None
    readers = energy_j or {}
    for rank in range(num_ranks):
        common = np.ones(NUM_PARAMETERS)
        is_reader = rank in readers or (not readers and rank == 0)
        with RankWriter(
            out / f"rank-{rank:04d}.h5",
            rank=rank,
            thinning=thinning,
            sketch=sketch,
            attributes={
                "hostname": hostname,
                "rank_on_node": 0 if is_reader else 1,
                "energy_unread": unread if is_reader else "",
                "out_peers": [(rank + 1) % num_ranks] if num_ranks > 1 else [],
            },
        ) as writer:
            writer.write_energy(0.0, hostname, dict.fromkeys(readers.get(rank, {}), 0.0))
            for update in range(1, num_updates + 1):
                time_s = update / 10
                drift = 0.01 * (update == 1)  # A number that never changes gets no figure.
                values = dict.fromkeys(("policy_loss", "value_loss", "entropy", "grad_norm"), 0.5 + drift)
                seconds = {"env_s": 0.04, "act_s": 0.02, "learn_s": 0.03, "gossip_s": 0.005, "record_s": 0.001}
                row = UpdateRow(
                    update=update,
                    env_steps=80 * update,
                    time_s=time_s,
                    clipped_actions=np.nan,
                    learning_rate=0.5,
                    weight=0.5,
                    gradient_ratio=1.0,
                    step_norm=0.2,
                    sent=update,
                    sent_bytes=max(-1, bytes_per_update * update),
                    received=update - 1,
                    skipped=0,
                    message_age_s=0.1 - drift,
                    step_scale=1.0,
                    step_weight=1.0,
                    moved=0.9 * update,
                    **values,
                    **seconds,
                )
                writer.write_update(row)
                if update > 1 and num_ranks > 1:
                    writer.write_messages(update, [((rank - 1) % num_ranks, update - 1, 0.5, 1, 1)])
                episodic_return = slope * update + rng.normal()
                writer.write_episode(
                    episodic_return=episodic_return, length=80, env_steps=80 * update, time_s=time_s, simulator=0
                )
                if sketch is not None and update % 10 == 0:
                    z = common + rng.normal(size=NUM_PARAMETERS) * spread / np.sqrt(NUM_PARAMETERS)
                    writer.write_sketch(update, time_s, sketch(z))
                    hops = [1] if num_ranks > 1 else []
                    writer.write_edges(
                        update, time_s, hops, [update] * len(hops), [update - 1] * len(hops), [0] * len(hops)
                    )
                if update % 100 == 0 and rank in readers:
                    share = update / num_updates
                    lost = [name for name, last in (lost_after or {}).items() if update > last]
                    counted = {name: joules * share for name, joules in readers[rank].items() if name not in lost}
                    writer.write_energy(time_s, hostname, counted)


def shrink(out: Path, num_ranks: int) -> Path:
    """Reduce a run to its first ranks, as a resume on fewer ranks does."""
    run = open_run(out)
    JobFile.create(out, {"job_toml": run.job_toml, "status": run.status}, num_ranks)
    return out
