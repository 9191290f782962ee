"""The statistic `speedup`: what an arm needs to reach the baseline's return in fresh episodes."""

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.run_record import RecordedRun
from galampi.analysis.experiments.scores import format_score, mean_and_error
from galampi.analysis.statistics import Floats

GOAL_SHARE = 0.9
COSTS: dict[str, Callable[[RecordedRun], Floats]] = {
    "CPU seconds per rank": lambda run: run.seconds_at(run.fresh_at, "cpu_s"),
    "steps of each simulator": lambda run: run.fresh_at / (run.about["num_ranks"] * run.job.environment.num_envs),
}
"""Costs of the policies that played, [P], by their name."""


def fresh_returns(run: RecordedRun) -> Floats:
    """Return the mean return of each policy that played, [P]."""
    return np.array([returns.mean() for returns in run.fresh_returns])


def mean_curve(arm: Arm, curve: Callable[[RecordedRun], Floats] = fresh_returns) -> Floats:
    """Return the mean over seeds for random play, the checkpoints that all seeds have kept, and the last policy."""
    curves = [curve(run) for run in arm.runs.values()]
    num_first = min(map(len, curves)) - 1
    return np.asarray(np.mean([[*each[:num_first], each[-1]] for each in curves], axis=0))


def goal_of(baseline: Arm) -> float:
    """Return the return at nine tenths of the way from random play to the last policy."""
    first, *_, last = mean_curve(baseline)
    return float(first + GOAL_SHARE * (last - first))


def cost_of(arm: Arm, cost: Callable[[RecordedRun], Floats], goal: float) -> float:
    """Return the cost at which the mean curve first reaches a return; NaN if it never does."""
    returns, costs = mean_curve(arm), mean_curve(arm, cost)
    k = int(np.argmax(returns >= goal))
    return float(np.interp(goal, returns[k - 1 : k + 1], costs[k - 1 : k + 1])) if k else np.nan


def describe_speedup(outcome: ExperimentOutcome, arm: Arm, baseline: Arm | None) -> dict[str, str]:
    """Return the cells of an arm's row by their headings."""
    cells = {"evaluated": mean_and_error([run.evaluated for run in arm.runs.values()])}
    if baseline is not None:
        (random, *_, last), goal = mean_curve(baseline), goal_of(baseline)
        cells["share of gain"] = f"{(mean_curve(arm)[-1] - random) / (last - random):.2f}" if last > random else "-"
        for name, cost in COSTS.items():
            ratio = cost_of(baseline, cost, goal) / cost_of(arm, cost, goal)
            cells[f"times fewer {name}"] = f"{ratio:.1f}" if np.isfinite(ratio) else "not reached"
    return cells


def state_goal(outcome: ExperimentOutcome, arms: Sequence[Arm], baseline: Arm | None) -> Iterator[str]:
    """Yield lines with the return to reach, and with the baseline's costs."""
    if baseline is not None:
        goal = goal_of(baseline)
        yield f"  return to reach: {format_score(goal)}, nine tenths of the baseline's gain"
        for name, cost in COSTS.items():
            yield f"  {name} of the baseline until then: {format_score(cost_of(baseline, cost, goal))}"
