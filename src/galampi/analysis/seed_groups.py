"""Checks on runs that are averaged as seeds of one job: copies, different settings, unfinished runs."""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from galampi.analysis.steps_and_times import settings_changed, total
from galampi.errors import JobError
from galampi.job import Job, are_equal, flatten_settings, parse_job
from galampi.results.reader import Run

_MAY_DIFFER = re.compile(r"seed|name|modules_folder|(checkpoint|record)\..*|environment\.scratch_folder")
"""Settings in which runs of one algorithm may differ."""


def defines_algorithm(key: str) -> bool:
    """Return whether runs that differ in this setting are different algorithms."""
    return not _MAY_DIFFER.fullmatch(key)


def algorithm_of(run: Run, job: Job) -> dict[str, Any]:
    """Return all that seeds of one job have in common: settings, `ranks`, and the `changes` at resumes."""
    settings = {key: value for key, value in flatten_settings(job).items() if defines_algorithm(key)}
    return settings | {"ranks": run.num_ranks, "changes": "; ".join(text for _, text in settings_changed(run))}


def drop_copies(runs: Sequence[Run]) -> tuple[list[Run], list[str]]:
    """Drop runs that are copies of another run; the longest copy remains.

    Returns:
        The remaining runs, in order, and a message for each dropped run.
    """
    keys = {run: _key(run) for run in runs} if len(runs) > 1 else {}
    found: list[Run] = []
    messages = []
    for run in sorted(runs, key=lambda run: sum(rank.updates.num_rows for rank in run.all_ranks), reverse=True):
        same = next((other for other in found if keys[other] == keys[run]), None)
        if same is None:
            found.append(run)
        elif run.path.resolve() == same.path.resolve():
            messages.append(f"{run.path}: given more than once, counted once")
        else:
            messages.append(f"{run.path}: a copy of {same.path}, not counted")
    return [run for run in runs if run in found], messages


def describe_job_differences(runs: Sequence[Run]) -> Iterator[str]:
    """Yield a line for each run that differs from the first in more than the seed, or repeats a seed."""
    known: list[tuple[Run, Job]] = []
    for run in runs:
        if (job := _read_job(run)) is None:
            continue
        if known:
            first, first_job = known[0]
            own, other = algorithm_of(run, job), algorithm_of(first, first_job)
            if key := next((key for key in own | other if not are_equal(own.get(key), other.get(key))), None):
                name = {"ranks": "number of ranks", "changes": "the change at resumes"}.get(key, key)
                values = f"{own.get(key)!r}, and {other.get(key)!r} in {first.path}"
                yield f"{run.path}: {name} is {values}; both count as one algorithm"
            if again := next((other for other, other_job in known if other_job.seed == job.seed), None):
                yield f"{run.path}: has seed {job.seed}, the same as {again.path}; each counts as a run"
        known.append((run, job))


def describe_unfinished(runs: Sequence[Run]) -> list[str]:
    """Return a line if some of several runs have not finished."""
    unfinished = [run for run in runs if run.status != "finished"]
    if not unfinished or len(runs) < 2:
        return []
    jobs = {run: _read_job(run) for run in unfinished}
    shares = {run: total(run, "env_steps") / job.total_env_steps if job else 0.0 for run, job in jobs.items()}
    shortest = min(shares, key=lambda run: shares[run])
    return [
        f"{len(unfinished)} of {len(runs)} runs have not finished and count with their latest return; the shortest is "
        f"{shortest.path}, {shortest.status} after {shares[shortest]:.0%} of its env steps"
    ]


def _read_job(run: Run) -> Job | None:
    """Return the job of a run; None if another version wrote settings that this one cannot read."""
    try:
        return parse_job(run.job_toml, f"{run.path}/job.h5")
    except JobError:
        return None


def _key(run: Run) -> tuple[object, ...]:
    """Return a value that is equal for copies of a run: the first update of a job never takes equally long."""
    job, first_s = _read_job(run), run.ranks[0].version[1]
    # The budget may have been raised after the copy.
    settings = run.job_toml if job is None else job.model_copy(update={"total_env_steps": 1}).model_dump_json()
    return run.path.resolve() if first_s is None else first_s, run.num_ranks, settings
