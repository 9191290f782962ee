"""Diagnoses a run from its files: why it does not learn, and whether its model can be trusted."""

import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from galampi.analysis.confidence_intervals import is_higher
from galampi.analysis.mean_returns import episodes, in_rounds
from galampi.analysis.steps_and_times import Floats
from galampi.errors import ResultsError
from galampi.job import Job
from galampi.job.learner_settings import Symptoms
from galampi.results import Run
from galampi.results.checkpoint import load_checkpoint
from galampi.results.run_folder import newest_checkpoint
from galampi.runtime.format_numbers import format_return

_MIN_EPISODES = 40
_MIN_UPDATES = 20
"""Minimum number of updates for a diagnosis."""
_USELESS = 0.9
"""Relative error from which a model counts as no better than the forecast that nothing changes."""
_MAX_ERROR = 2.0
"""Limit on the share of one value in the mean error. One that has hardly changed would decide otherwise."""


def diagnose(run: Run, job: Job) -> str:
    """Return in one line whether the return has fallen or never risen, a likely reason and the setting to change.

    The line is empty if there is neither a fall nor a reason.
    """
    tables = [rank.episodes.read("simulator", "return", "length") for rank in run.ranks]
    # The returns of a curriculum's levels cannot be compared.
    is_one_task = "environment_curriculum" not in run.attributes
    fall = describe_fall(tables) if is_one_task else ""
    lengths = np.concatenate([table["length"] for table in tables])
    has_updates = run.ranks[0].updates.num_rows >= _MIN_UPDATES
    is_judged = is_one_task and has_updates and len(lengths) >= _MIN_EPISODES
    names = "policy_loss", "value_loss", "entropy", "clipped_actions", "num_terminated", "noise_share"
    updates, findings = run.ranks[0].updates.read(*names), [fall]
    is_flat = not fall and is_judged and not _has_risen(run)
    is_stuck = is_flat or bool(fall)
    if is_stuck and lengths.min() == lengths.max() > 1 and (updates["num_terminated"] > 0).any():
        findings.append(
            f"all episodes terminate after {lengths[0]:,} env steps: if that is a time limit, return it as "
            f"truncated, or set environment.max_episode_steps = {lengths[0] - 1}"
        )
    symptoms = Symptoms(*summarize(updates), tables[0], has_updates, is_judged, is_stuck, any(findings))
    reason = "; ".join(filter(None, [*findings, job.learner.diagnose(job, symptoms)]))
    return f"does not learn: {reason}" if reason and is_flat else reason


def summarize(updates: Mapping[str, np.ndarray[Any, Any]]) -> tuple[dict[str, float], dict[str, float]]:
    """Return `Symptoms.first` and `Symptoms.last` for some columns of /updates."""
    means = {
        name: _first_and_last(abs(values) if name == "policy_loss" else values) for name, values in updates.items()
    }
    return {name: first for name, (first, _) in means.items()}, {name: last for name, (_, last) in means.items()}


def _has_risen(run: Run) -> bool:
    """Return whether the last quarter of the episodes has better returns than the first, beyond their noise."""
    # The mixture of tasks changes with the lengths of their episodes, so each is compared with itself.
    of_groups = [own.returns for own in episodes(run).split()]
    first = in_rounds([returns[: len(returns) // 4].tolist() for returns in of_groups])
    last = in_rounds([returns[len(returns) - len(returns) // 4 :].tolist() for returns in of_groups])
    return len(first) < 2 or is_higher(last, first)


def _first_and_last(values: np.ndarray[Any, Any]) -> tuple[float, float]:
    """Return the means over the first and the last tenth of the values that are known; NaN if there is none."""
    known = values[np.isfinite(values)]
    if not len(known):
        return np.nan, np.nan
    tenth = max(1, len(known) // 10)
    return float(known[:tenth].mean()), float(known[-tenth:].mean())


_MAX_BLOCKS, _MIN_BLOCK_EPISODES = 5, 8
_RISK = 1e-4
"""Risk of the test for a fall. It is small, because the best of several blocks is a lucky one."""


@np.errstate(all="ignore")
def describe_fall(ranks: Iterable[Mapping[str, np.ndarray]]) -> str:
    """Return a line on the fall, or ''. Each rank gives the columns `simulator` and `return` of its episodes.

    Episodes are compared in blocks by their order in each simulator, not by time, because short episodes end first.
    A simulator's first episode is left out: it may be recorded only because it was short. The last block must lie below
    the best by more than the spread of episodes, and have lost at least half of the gain since the start.
    """
    series = [rank["return"][rank["simulator"] == i][1:] for rank in ranks for i in np.unique(rank["simulator"])]
    lengths = [len(each) for each in series] or [0]
    num_blocks = min(_MAX_BLOCKS, sum(lengths) // _MIN_BLOCK_EPISODES, int(np.median(lengths)))
    if num_blocks < 2:
        return ""
    series = [each for each in series if len(each) >= num_blocks]
    *earlier, last = np.hstack([_split(each, num_blocks) for each in series])
    best = max(earlier, key=np.mean)
    start = np.concatenate([each[: -(-_MIN_BLOCK_EPISODES // len(series))] for each in series]).mean()
    spread = np.sqrt((best.var(ddof=1) + last.var(ddof=1)) / 2)
    before, now = format_return(best.mean()), format_return(last.mean())
    is_large = before != now and best.mean() - last.mean() > max(spread, (best.mean() - start) / 2)
    has_fallen = is_large and is_higher(best, last, _RISK)
    return f"the return has fallen from {before} to {now}" if has_fallen else ""


def _split(returns: np.ndarray, num_blocks: int) -> np.ndarray:
    """Return blocks [num_blocks, size] that begin with the first return, and end with the last."""
    size = len(returns) // num_blocks
    return np.asarray(returns[np.linspace(0, len(returns) - size, num_blocks).astype(int)[:, None] + np.arange(size)])


class Forecasts(NamedTuple):
    """N forecasts of T env steps, the newest last. Only the D observed values that have changed are included.

    Attributes:
        names: Names of these values.
        measured, predicted: [N, T + 1, D]; both begin with the measured value, and are NaN after an episode's end.
    """

    names: list[str]
    measured: Floats
    predicted: Floats

    @property
    def errors(self) -> Floats:
        """Mean absolute error of each value [D], divided by that of the forecast that nothing changes."""
        model, unchanged = (np.abs(each - self.measured) for each in (self.predicted, self.measured[:, :1]))
        return np.asarray(np.nansum(model, (0, 1)) / np.nansum(unchanged, (0, 1)))

    def describe(self) -> str:
        """Return the verdict as a sentence."""
        error = float(self.errors.clip(max=_MAX_ERROR).mean())
        size = f'its forecasts have {error:.2f} times the error of "nothing changes"'
        if error < _USELESS:
            return f"the model predicts the plant: {size}"
        return (
            f"the model does not predict the plant: {size}; do not trust the policy; allow more env steps, observe "
            "more, or set learner.preset = 'replay'"
        )


def read_forecasts(run: Run) -> Forecasts | None:
    """Return the forecasts in the last checkpoint of rank 0; None if it has none, as with a learner without a model."""
    try:
        state = load_checkpoint(newest_checkpoint(run.path, 0))["learner"]
    except ResultsError, KeyError:
        return None
    if "forecasts" not in state:
        return None
    values = np.ascontiguousarray(state["forecasts"]).view(np.float32).astype(np.float64)
    values = values[:, np.isfinite(values[0, :, 0]).any(1)]
    columns = np.flatnonzero((np.abs(values[0] - values[0, :, :1]) > 0).any((0, 1)))
    names = json.loads(state["forecast_names"].tobytes())
    return Forecasts([names[k] for k in columns], *values[..., columns]) if len(columns) else None
