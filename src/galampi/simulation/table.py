"""The command `simulate`: its table of results."""

import gc
import json
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict
from functools import partial
from pathlib import Path

from galampi.errors import UserError, explain_os_errors
from galampi.runtime.launcher import num_cores
from galampi.simulation.settings import Machine, SimulatedGossipSettings
from galampi.simulation.simulated_job import Measured, SimulatedJob, measure, measure_allreduce

_COLUMNS = ("ranks", "method", "updates/s", "of ideal", "effective step", "age", "skipped", "weights", "distance")
_ROW = "{:>6}  {:>9}  {:>12}  {:>8}  {:>14}  {:>6}  {:>8}  {:>10}  {:>8}"
_MIN_UPDATES = 20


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
        UserError: There are too few updates to measure, the exchange sends nothing, or `out` cannot be written.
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
                f"{measured.skipped:.1%}",
                f"{measured.weight_min:.2f}-{measured.weight_max:.2f}" if exchange.method == "push-sum" else "-",
                f"{measured.distance:.2f}",
            )
    if out is not None:
        # Every message travels whole, and network threads move it while its sender computes.
        assumed = {"num_pieces": 1, "has_threads": True}
        record = {"machine": asdict(machine) | assumed, "num_updates": num_updates, "seed": seed, "jobs": jobs}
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
