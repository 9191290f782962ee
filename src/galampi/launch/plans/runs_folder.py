"""The folder of `experiment --runs RUNS`.

It holds the sweeps RUNS/tuning and RUNS/results. Runs with another number of ranks than the plan's lie in
RUNS/results-4-ranks and the like.
"""

from collections.abc import Sequence
from pathlib import Path

from galampi.launch.sweep_folder import is_sweep
from galampi.results.run_folder import has_begun


def sweep_path(runs: Path, part: str, num_ranks: int, planned_ranks: int) -> Path:
    """Return the sweep of the part `tuning` or `results` whose runs have `num_ranks` ranks."""
    return runs / (part if num_ranks == planned_ranks else f"{part}-{num_ranks}-ranks")


def expand_experiments(folders: Sequence[Path]) -> list[Path]:
    """Replace each such folder by its sweeps of results, or by those of the tuning until it has any."""
    return [each for folder in folders for each in _sweeps(folder, "results") or _sweeps(folder, "tuning") or [folder]]


def _sweeps(runs: Path, part: str) -> list[Path]:
    try:
        found = [*runs.glob(part), *sorted(runs.glob(f"{part}-*-ranks"))]
    except OSError:  # The command names the folder when it reads it, and goes on with the others.
        return []
    return [each for each in found if is_sweep(each) and not has_begun(runs)]
