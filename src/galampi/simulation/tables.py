"""The command `simulate`: its table of simulated jobs, and the one that compares a run with its simulation."""

import gc
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict
from functools import partial
from pathlib import Path

import numpy as np

from galampi.errors import ResultsError, UserError, explain_os_errors
from galampi.gossip.topology import Topology
from galampi.job import parse_job
from galampi.results import Run, open_run
from galampi.runtime.launcher import num_cores
from galampi.simulation.settings import Machine, SimulatedGossipSettings
from galampi.simulation.simulated_job import WARM_UP, Measured, SimulatedJob, measure, measure_allreduce

_COLUMNS = ("ranks", "method", "updates/s", "of ideal", "effective step", "age", "skipped", "weights", "distance")
_ROW = "{:>6}  {:>9}  {:>12}  {:>8}  {:>14}  {:>6}  {:>8}  {:>10}  {:>8}"
_MIN_UPDATES = 20
_NUM_MOMENTS = 40
_MIN_RECORDED_UPDATES = 50
_RECORDED = ("time_s", "weight", "moved", "received", "skipped", "message_age_s")
_LABELS = {
    "updates_per_s": "updates a second",
    "effective_step": "effective step",
    "age_updates": "message age (updates)",
    "received": "averaged an update",
    "skipped": "skipped an update",
    "weight_spread": "weights: standard deviation",
    "weight_min": "weights: min",
    "weight_max": "weights: max",
}


def compare(path: Path, *, seed: int) -> Iterator[str]:
    """Simulate the exchange of a run, and yield the lines of a table of recorded and simulated values.

    Update times come from the run: a mean for each rank, and one spread. Everything else follows from the protocol.

    Raises:
        ResultsError: There is no such run, it exchanges nothing, was resumed, or has too few updates.
    """
    job, num_updates, recorded = imitate_run(open_run(path), seed)
    simulated = measure(job, num_updates)
    yield f"{'':28}{'run':>12}{'simulated':>12}{'differs by':>12}"
    for name, label in _LABELS.items():
        real, other = getattr(recorded, name), getattr(simulated, name)
        differs = f"{other / real - 1:+.1%}" if real and real == real else "-"
        yield f"{label:28}{real:12.4g}{other:12.4g}{differs:>12}"


def imitate_run(run: Run, seed: int) -> tuple[SimulatedJob, int, Measured]:
    """Return a simulated job like a run, its mean updates per rank, and what the run recorded after a warm-up."""
    job = parse_job(run.job_toml, f"{run.path}/job.h5")
    gossip = job.gossip
    if run.num_ranks < 2 or not gossip.traits.gossips:
        raise ResultsError(f"{run.path}: its ranks send each other no messages; there is no exchange to simulate")
    if job.record.every_updates != 1 or any(rank.restarts.num_rows for rank in run.ranks):
        raise ResultsError(f"{run.path}: was resumed, or did not record every update; choose another run")
    tables = [rank.updates.read(*_RECORDED) for rank in run.ranks]
    num_updates = [len(rows["time_s"]) for rows in tables]
    if min(num_updates) < _MIN_RECORDED_UPDATES:
        raise ResultsError(
            f"{run.path}: a rank has {min(num_updates)} updates; must have at least {_MIN_RECORDED_UPDATES}"
        )
    end_s = min(float(rows["time_s"][-1]) for rows in tables)
    at_s = np.linspace(WARM_UP * end_s, end_s, _NUM_MOMENTS + 1)
    parts = [
        {name: values[slice(*np.searchsorted(rows["time_s"], at_s[[0, -1]]))] for name, values in rows.items()}
        for rows in tables
    ]
    # The simulation takes one optimizer step an update, so each of PPO's optimizer steps counts as one.
    num_steps = run.num_optimizer_steps
    gaps = [np.diff(part["time_s"]).repeat(num_steps) / num_steps for part in parts]
    update_s = np.array([gap.mean() for gap in gaps])
    made = sum(map(len, gaps))
    moved, received, skipped = (
        float(sum(part[name][-1] - part[name][0] for part in parts)) / made for name in ("moved", "received", "skipped")
    )
    # A weight holds until the next update of its rank.
    weights = np.array([rows["weight"][np.searchsorted(rows["time_s"], at_s[1:], side="right") - 1] for rows in tables])
    age_s = np.nanmean(np.concatenate([part["message_age_s"] for part in parts]))
    exchange = SimulatedGossipSettings(
        num_ranks=run.num_ranks,
        method="push-sum" if gossip.traits.has_weights else "gala",
        all_peers=gossip.peers == "all",
        weight_floor=gossip.weight_floor,
        num_rounds=run.num_rounds,
        every=gossip.every,
        delay_updates=gossip.delay_updates * num_steps,
        drop_probability=gossip.drop_probability,
        message_bytes=0.0,  # The recorded update times already include the exchange.
    )
    machine = Machine(
        update_s=float(update_s.mean()),
        update_spread=float(np.mean([gap.std() / gap.mean() for gap in gaps])),
        ranks_per_node=max(Counter(str(rank.attributes.get("hostname", "")) for rank in run.ranks).values()),
    )
    topology = Topology(run.num_ranks, graph=[rank.attributes["out_peers"] for rank in run.ranks])
    recorded = Measured(
        updates_per_s=made / (end_s - at_s[0]),
        efficiency=1.0,
        effective_step=moved * num_steps,
        age_updates=float(age_s / update_s.mean()),
        received=received,
        skipped=skipped,
        weight_spread=float(weights.std(axis=0).mean()),
        weight_min=float(weights.min()),
        weight_max=float(weights.max()),
    )
    simulated_job = SimulatedJob(exchange, machine, seed, topology=topology, update_s=update_s)
    return simulated_job, round(float(np.mean(num_updates)) * num_steps), recorded


def simulate(
    exchanges: Sequence[SimulatedGossipSettings],
    machine: Machine,
    *,
    num_updates: int,
    seed: int,
    out: Path | None = None,
) -> Iterator[str]:
    """Simulate jobs, one on each core at a time, and yield the lines of a table of their results.

    Args:
        exchanges: Exchange of each job.
        machine: Machine of all jobs.
        num_updates: Mean number of updates per rank.
        seed: Seed of all random numbers.
        out: JSON file to write, with settings and results; None to write no file.

    Raises:
        UserError: There are too few updates to measure, or `out` cannot be written.
    """
    if num_updates < _MIN_UPDATES:
        raise UserError(f"--updates is {num_updates}; must be at least {_MIN_UPDATES}: the first are a warm-up")
    yield _ROW.format(*_COLUMNS)
    jobs = []
    with ProcessPoolExecutor(min(num_cores(), len(exchanges))) as pool:
        simulated = pool.map(partial(simulate_job, machine=machine, num_updates=num_updates, seed=seed), exchanges)
        for exchange, measured in zip(exchanges, simulated, strict=True):
            # JSON has no NaN.
            known = {name: value if value == value else None for name, value in asdict(measured).items()}
            jobs.append({"exchange": asdict(exchange), "measured": known})
            yield _ROW.format(
                exchange.num_ranks,
                exchange.method,
                f"{measured.updates_per_s:,.0f}",
                f"{measured.efficiency:.1%}",
                f"{measured.effective_step:.3f}",
                "-" if known["age_updates"] is None else f"{measured.age_updates:.2f}",
                f"{measured.skipped / exchange.num_rounds:.1%}",
                f"{measured.weight_min:.2f}-{measured.weight_max:.2f}" if exchange.method == "push-sum" else "-",
                f"{measured.distance:.2f}",
            )
    if out is not None:
        record = {"machine": asdict(machine), "num_updates": num_updates, "seed": seed, "jobs": jobs}
        with explain_os_errors(out):
            out.write_text(json.dumps(record, indent=2, allow_nan=False) + "\n", encoding="utf-8")


def simulate_job(exchange: SimulatedGossipSettings, machine: Machine, num_updates: int, seed: int = 0) -> Measured:
    """Simulate a job by any method, and measure it."""
    if exchange.method == "allreduce":
        return measure_allreduce(exchange, machine, num_updates, seed)
    # A job leaves no garbage until it ends, and garbage collection would take a fifth of its time.
    gc.collect()
    gc.disable()
    return measure(SimulatedJob(exchange, machine, seed), num_updates)
