"""The combinations of a sweep: values for some settings, a job and a run name for each combination."""

import itertools
import math
import re
from collections.abc import Container, Mapping, Sequence
from pathlib import Path

from galampi.errors import UserError
from galampi.job import Job, find_modules, load_job
from galampi.job.error_messages import require_environment
from galampi.launch.slurm import slug

MAX_RUNS = 10_000
"""Maximum number of runs of a sweep. Each has a job file, and all jobs are checked before the first starts."""


def parse_axes(sweeps: Sequence[str], num_seeds: int | None, first_seed: int) -> dict[str, list[str]]:
    """Parse a `key=a,b,c` text for each key into its values, and add `num_seeds` values of `seed` from `first_seed`.

    Commas in brackets, braces or quotes do not separate values.
    """
    axes: dict[str, list[str]] = {}
    for text in sweeps:
        key, equals, values = text.partition("=")
        split = _split(values)
        if not equals or not all(split):
            raise UserError(f"--sweep {text}: must be KEY=VALUE,VALUE,...")
        if key in axes:
            raise UserError(f"--sweep {text}: {key} is swept twice")
        if len(set(split)) < len(split):
            raise UserError(f"--sweep {text}: a value occurs twice")
        axes[key] = split
    if num_seeds is not None:
        if "seed" in axes:
            raise UserError("--array-seeds and --sweep seed=... exclude each other; give one")
        if num_seeds < 1:
            raise UserError(f"--array-seeds is {num_seeds}; must be at least 1")
    if (num_runs := math.prod(map(len, axes.values())) * (num_seeds or 1)) > MAX_RUNS:
        raise UserError(f"--sweep and --array-seeds give {num_runs:,} runs; must be at most {MAX_RUNS:,}")
    if num_seeds is not None:
        axes["seed"] = [str(first_seed + i) for i in range(num_seeds)]
    return axes


def _split(values: str) -> list[str]:
    """Split at commas outside brackets, braces and quotes; return [""] if one of these is not closed."""
    split, depth, quote = [""], 0, ""
    for character in values:
        if quote:
            quote = "" if character == quote else quote
        elif character in "\"'":
            quote = character
        else:
            depth += (character in "[{") - (character in "]}")
        if character == "," and not (depth or quote):
            split.append("")
        else:
            split[-1] += character
    return split if not (depth or quote) else [""]


def combinations(job_file: Path, overrides: Mapping[str, str], axes: Mapping[str, Sequence[str]]) -> dict[str, Job]:
    """Return the job of every combination, by the name of its run."""
    jobs: dict[str, Job] = {}
    names: dict[str, str] = {}
    for values in itertools.product(*axes.values()):
        settings = dict(zip(axes, values, strict=True))
        job = load_job(job_file, overrides, swept=settings)
        find_modules(job)
        require_environment(job, job_file)
        name = free_name(run_name(settings), jobs)
        if (same := names.setdefault(job.model_dump_json(), name)) != name:
            raise UserError(f"--sweep: {same} and {name} are the same job, as 0.9 and 0.90 would be")
        jobs[name] = job
    return jobs


def run_name(settings: Mapping[str, str]) -> str:
    """Name a run after its settings, each the text of a value."""
    parts = []
    for key, value in settings.items():
        if key == "environment.id":
            parts.append(slug(value.rsplit("/", 1)[-1]))
        else:
            sign = "-" if re.match(r"-[.\d]", value) else ""
            parts.append(f"{key.rsplit('.', 1)[-1]}-{sign}{slug(value)}")
    return "_".join(parts)


def free_name(name: str, taken: Container[str]) -> str:
    """Return the name, with dashes added until it is not taken."""
    while name in taken:
        name += "-"
    return name
