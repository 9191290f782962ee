"""Learning curves and final returns of runs, each in one call, with intervals over runs."""

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, get_args

import numpy as np

from galampi.analysis import mean_returns, steps_and_times
from galampi.analysis.confidence_intervals import interquartile_mean, over_runs
from galampi.analysis.mean_returns import Episodes, episodes
from galampi.analysis.seed_groups import describe_job_differences, describe_unfinished, drop_copies
from galampi.analysis.steps_and_times import Floats
from galampi.errors import ResultsError, UserError, require_choice
from galampi.results.counters import sum_counters
from galampi.results.reader import Run, open_run

RunOrPath = Run | str | Path
Along = Literal["env_steps", "time_s"]


@dataclass(frozen=True, eq=False)
class Curve:
    """Learning curve: the mean return of the last 100 episodes, as interquartile mean over runs.

    Attributes:
        iqm: [M] interquartile means.
        low: [M] lower end of the 95 % interval, NaN for a single run.
        high: [M] upper end.
        at: [M] moments, in env steps of all ranks, s of job time, or bytes that all ranks had sent.
    """

    iqm: Floats
    low: Floats
    high: Floats
    at: Floats


@np.errstate(all="ignore")  # A notebook may raise on NaN, which marks missing values here.
def curve(
    runs: RunOrPath | Sequence[RunOrPath], along: Along | Literal["sent_bytes"] = "env_steps", num_moments: int = 200
) -> Curve:
    """Return the learning curve of a run, or of several runs of one job with different seeds.

    Args:
        runs: Runs or their folders. One run has no interval; several have a 95 % t interval. Copies of a run
            count once. A warning names copies, and runs that differ in more than the seed.
        along: Unit of the moments: "env_steps", "time_s" or "sent_bytes".
        num_moments: M; equally spaced up to the end of the shortest run. NaN where a run had ended fewer than 10
            episodes.

    Raises:
        UserError: No run is given, one cannot be read, `along` is not allowed, or a run has no bytes for it.
    """
    require_choice("along", along, [*get_args(Along), "sent_bytes"])
    opened = _open_runs(runs)
    if along != "sent_bytes":
        return curve_over_runs(opened, [*map(episodes, opened)], along, num_moments, mean_returns.curve_of_100)
    totals = {run: sent_bytes(run, np.array([np.inf])).sum() for run in opened}
    if silent := [run for run, total in totals.items() if not total]:
        raise UserError(f"{silent[0].path}: has sent no bytes, or an earlier release did not record them")
    at = np.linspace(0, min(totals.values()), num_moments + 1)[1:]
    # The bytes that were sent by the end of each episode take the place of its time.
    ended = [(own := episodes(run))._replace(time_s=sent_bytes(run, own.time_s)) for run in opened]
    return Curve(*over_runs(np.stack([mean_returns.curve_of_100(each, "time_s", at) for each in ended])), at)


def curve_over_runs(
    runs: Sequence[Run],
    finished: Sequence[Episodes],
    along: Along,
    num_moments: int,
    of_run: Callable[[Episodes, Along, Floats], Floats] = mean_returns.learning_curve,
) -> Curve:
    """Return the learning curve over runs up to the end of the shortest, from the curve of each run's episodes."""
    ends = [
        steps_and_times.total(run, "env_steps") if along == "env_steps" else steps_and_times.duration_s(run)
        for run in runs
    ]
    at = np.linspace(0, min(ends), num_moments + 1)[1:]
    return Curve(*over_runs(np.stack([of_run(each, along, at) for each in finished])), at)


def sent_bytes(run: Run, at_s: Floats) -> Floats:
    """Return the bytes that all ranks had sent by some job times, [M]; [0] if an earlier release trained the run."""
    ranks = [rank.updates.read("time_s", "sent_bytes") for rank in run.all_ranks]
    is_recorded = all((rows["sent_bytes"] >= 0).all() for rows in ranks)
    return sum_counters(ranks, "sent_bytes", at_s) if is_recorded else np.zeros(0)


@np.errstate(all="ignore")
def final_return(runs: RunOrPath | Sequence[RunOrPath]) -> tuple[float, float, float]:
    """Return the mean return of the recent episodes, as interquartile mean over runs, and the ends of its interval.

    Runs that have not finished count with their latest return, and a warning names them.

    Raises:
        ResultsError: Fewer than 10 episodes of a run have ended.
        UserError: No run is given, or one cannot be read.
    """
    opened = _open_runs(runs)
    for line in describe_unfinished(opened):
        warnings.warn(line, stacklevel=3)
    iqm, low, high = interquartile_mean([mean_return(run) for run in opened])
    return iqm, low, high


def mean_return(run: Run) -> float:
    """Return the mean return of the recent episodes; raises ResultsError if fewer than 10 have ended."""
    final = mean_returns.final_return(episodes(run))
    if final is None:
        raise ResultsError(f"{run.path}: too few episodes have ended for a mean return")
    return final


def _open_runs(runs: RunOrPath | Sequence[RunOrPath]) -> list[Run]:
    given = [runs] if isinstance(runs, RunOrPath) else list(runs)
    if not given:
        raise UserError("no run is given; one or several are needed")
    found, messages = drop_copies([each if isinstance(each, Run) else open_run(each) for each in given])
    for line in (*messages, *describe_job_differences(found)):
        warnings.warn(line, stacklevel=4)
    return found
