"""Chooses the file of an evaluation, so that it replaces only an evaluation with the same settings."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from galampi.errors import ResultsError, UserError
from galampi.job import are_equal, import_modules, parse_job
from galampi.job.settings import ATARI_FIELDS
from galampi.policies.evaluation import count_episodes, draw_seeds, numbered_paths
from galampi.policies.play_episodes import find_episode_limits
from galampi.policies.stored_policy import StoredPolicy
from galampi.results.evaluation import Actions, load_evaluation

_ARGUMENTS = {"kwargs", "tasks", *ATARI_FIELDS}


def choose_file(
    stored: StoredPolicy,
    path: Path,
    report: Callable[[str], None],
    *,
    is_given: bool,
    num_episodes: int,
    ways: Sequence[Actions],
    against: Sequence[str],
    seed: int | None,
    stuck_after: int | None,
    max_episode_steps: int | None,
    labels: Mapping[str, str],
) -> Path:
    """Return the first of `path`, NAME-2.h5, NAME-3.h5, ... that is unused or was evaluated with the same settings.

    The settings are the arguments of `evaluate`. If the user chose `path` (`is_given`), raise UserError instead of
    choosing another name. Baselines may be added, but none is lost.
    """
    if not path.is_file():
        return path
    import_modules(stored.job.for_playing)
    num_episodes = count_episodes(stored, num_episodes)
    limits = find_episode_limits(stored.played_environment, stuck_after, max_episode_steps)
    new = {
        "policy": labels["choice"],
        "kwargs": stored.job.environment.model_dump(include=_ARGUMENTS),
        "episodes": num_episodes,
        "actions": sorted(ways),
        "seed": draw_seeds(stored.job.seed if seed is None else seed, num_episodes)[0],
        "limits": (limits.stuck_after, limits.max_episode_steps),
        **{f"baseline {name}": True for name in against},
    }
    for chosen in numbered_paths(path):
        if not (difference := next((k for k, old in _read_settings(chosen) if not are_equal(old, new.get(k))), "")):
            break
        problem = f"{chosen}: holds an evaluation with other settings ({difference})"
        if is_given:
            raise UserError(f"{problem}; choose another --out, or remove it")
        report(f"{problem}, and is kept")
    return chosen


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
        "kwargs": job and job.environment.model_dump(include=_ARGUMENTS),
        "episodes": attributes.get("num_episodes", len(episodes["seed"])),
        "actions": sorted(attributes.get("ways", evaluation.episodes)),
        "seed": int(episodes["seed"][0] - episodes["episode"][0] + 1),
        "limits": (attributes.get("stuck_after"), attributes.get("max_episode_steps")),
        **{f"baseline {each.name}": True for each in evaluation.comparison if each.is_baseline},
    }
    return [(name, value) for name, value in settings.items() if value is not None]
