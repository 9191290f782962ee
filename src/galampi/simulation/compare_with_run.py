"""Comparison of a recorded run with a simulation of it."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from galampi.errors import ResultsError
from galampi.gossip.topology import Topology
from galampi.job import parse_job
from galampi.results import Run, open_run
from galampi.simulation.settings import Machine, SimulatedGossipSettings
from galampi.simulation.simulated_job import WARM_UP, Measured, SimulatedJob, measure

_NUM_MOMENTS = 40
_MIN_UPDATES = 50
_COLUMNS = ("time_s", "weight", "moved", "received", "skipped", "message_age_s")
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
    tables = [rank.updates.read(*_COLUMNS) for rank in run.ranks]
    num_updates = [len(rows["time_s"]) for rows in tables]
    if min(num_updates) < _MIN_UPDATES:
        raise ResultsError(f"{run.path}: a rank has {min(num_updates)} updates; must have at least {_MIN_UPDATES}")
    end_s = min(float(rows["time_s"][-1]) for rows in tables)
    at_s = np.linspace(WARM_UP * end_s, end_s, _NUM_MOMENTS + 1)
    parts = [
        {name: values[slice(*np.searchsorted(rows["time_s"], at_s[[0, -1]]))] for name, values in rows.items()}
        for rows in tables
    ]
    # The simulation sends one message an update, so each of PPO's optimizer steps counts as one.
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
