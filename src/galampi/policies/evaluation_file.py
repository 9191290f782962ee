"""Chooses the file of an evaluation, so that it replaces only an evaluation with the same settings."""

from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

from galampi.errors import ResultsError, UserError
from galampi.job import Job, are_equal, parse_job
from galampi.job.environment_settings import ATARI_FIELDS
from galampi.results.evaluation import load_evaluation


def numbered_paths(path: Path) -> Iterator[Path]:
    """Yield `path`, NAME-2.h5, NAME-3.h5, and so on."""
    yield path
    yield from (path.with_stem(f"{path.stem}-{number}") for number in count(2))


def choose_file(path: Path, settings: dict[str, Any], report: Callable[[str], None], *, may_rename: bool) -> Path:
    """Return the first of the `numbered_paths` that is unused, or was evaluated with the same settings.

    The settings have the keys of `_read_settings`. Baselines may be added, but none is lost. Unless `may_rename`, raise
    UserError instead of choosing another name.
    """
    for chosen in numbered_paths(path):
        differences = [name for name, old in _read_settings(chosen) if not are_equal(old, settings.get(name))]
        if not differences:
            break
        problem = f"{chosen}: holds an evaluation with other settings ({differences[0]})"
        if not may_rename:
            raise UserError(f"{problem}; choose another --out, or remove it")
        report(f"{problem}, and is kept")
    return chosen


def environment_arguments(job: Job) -> dict[str, Any]:
    """Return the settings of the environment that `evaluate --kwargs` can change."""
    return job.environment.model_dump(include={"kwargs", "tasks", *ATARI_FIELDS})


def _read_settings(path: Path) -> list[tuple[str, Any]]:
    """Return the settings stored in a file; none if it is missing or unreadable, which `evaluate` reports."""
    try:
        evaluation = load_evaluation(path)
    except ResultsError:
        return []
    attributes, episodes = evaluation.attributes, next(iter(evaluation.episodes.values()))
    job = parse_job(str(attributes["job_toml"]), str(path)) if "job_toml" in attributes else None
    settings = {
        "policy": attributes.get("choice"),
        "kwargs": job and environment_arguments(job),
        "episodes": attributes.get("num_episodes", len(episodes["seed"])),
        "actions": sorted(attributes.get("ways", evaluation.episodes)),
        "seed": int(episodes["seed"][0] - episodes["episode"][0] + 1),
        "limits": (attributes.get("stuck_after"), attributes.get("max_episode_steps")),
        **{f"baseline {each.name}": True for each in evaluation.comparison if each.is_baseline},
    }
    return [(name, value) for name, value in settings.items() if value is not None]
