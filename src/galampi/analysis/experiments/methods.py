"""Tables that compare methods: by the statistic `methods`, and task by task.

Successes and env steps refer to one *goal* for each group of arms: the return halfway from random play to the final
return of the best arm. So the same plan gives a verdict after any number of env steps.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

import numpy as np

from galampi.analysis.comparison import Estimate, difference, finding, geometric_mean, interquartile_mean
from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.run_record import TASK_RETURNS, RecordedRun
from galampi.analysis.experiments.scores import format_score
from galampi.analysis.text_format import align_columns
from galampi.runtime.format_return import plural

_Numbers = Mapping[str, Callable[[RecordedRun], float]]
"""Numbers of a run, by their labels."""
_FINAL_RETURN = attrgetter("final_return")
RETURNS: _Numbers = {"final return": _FINAL_RETURN, "area": attrgetter("area")}


def find_goal(arms: Sequence[Arm]) -> float:
    """Return the goal of a group; NaN unless some arm ends above random play."""
    random = arms[0].random_return
    finals = [arm.estimate(_FINAL_RETURN, interquartile_mean).value for arm in arms]
    return (random + max((each for each in finals if each > random), default=np.nan)) / 2


def describe_methods(outcome: ExperimentOutcome, arm: Arm, baseline: Arm | None) -> dict[str, str]:
    """Return the cells of an arm's row by their headings."""
    goal = find_goal(next(arms for arms in outcome.groups.values() if any(each is arm for each in arms)))
    needed = np.nan_to_num([run.steps_to(goal) for run in arm.runs.values()], nan=np.inf)
    distance = arm.estimate(attrgetter("relative_distance"), geometric_mean).value
    return {
        "final return": format_estimate(arm.estimate(_FINAL_RETURN, interquartile_mean)),
        "best run": format_score(max(arm.numbers(_FINAL_RETURN).values(), default=np.nan)),
        "successes": f"{sum(arm.are_successes(goal))} of {len(arm.runs)}" if np.isfinite(goal) else "-",
        "env steps to goal": f"{np.median(needed):,.0f}" if np.isfinite(np.median(needed)) else "-",
        "env steps/s": f"{arm.estimate(attrgetter('steps_per_s'), geometric_mean).value:,.0f}",
        "distance, %": f"{distance:.2f}" if np.isfinite(distance) else "-",
    }


def compare_methods(outcome: ExperimentOutcome, arms: Sequence[Arm], baseline: Arm | None) -> Iterator[str]:
    """Yield the goal, and lines that compare each arm with the baseline."""
    goal = find_goal(arms)
    yield f"  random play: {format_score(arms[0].random_return)}; goal: {format_score(goal)}"
    costs: _Numbers = {"env steps to goal": partial(steps_to_goal, goal), "env steps/s": attrgetter("steps_per_s")}
    for arm, other in rivals(arms, baseline):
        yield from compare_numbers(RETURNS, arm, other, outcome.plan.margin)
        for label, cost in costs.items():
            if (pairs := arm.pairs(other, cost)).size:
                ratio, seeds = geometric_mean(pairs[0] / pairs[1]), plural(pairs.shape[1], "seed")
                yield f"  {label}, {arm.value} / {other.value}, {seeds}: {ratio:.2f}: {finding(ratio, equal_at=1)}"


def rivals(arms: Sequence[Arm], baseline: Arm | None) -> list[tuple[Arm, Arm]]:
    """Pair each other arm with the baseline, if that has runs."""
    return [(arm, baseline) for arm in arms if baseline is not None and arm is not baseline]


def compare_numbers(numbers: _Numbers, arm: Arm, baseline: Arm, margin: float | None) -> Iterator[str]:
    """Yield a line with the difference from the baseline in each of some numbers."""
    for label, number in numbers.items():
        if (pairs := arm.pairs(baseline, number)).size:
            change, seeds = difference(*pairs), plural(pairs.shape[1], "seed")
            text = f"{format_estimate(change)}: {finding(change, margin)}"
            yield f"  {label}, {arm.value} minus {baseline.value}, {seeds}: {text}"


def format_estimate(estimate: Estimate) -> str:
    """Return a return and its interval, all with the decimals that suit the largest of the three numbers."""
    value, low, high = (format_score(each, like=np.nan_to_num(np.abs(estimate)).max()) for each in estimate)
    return value if np.isnan(estimate.low) else f"{value} ({low} to {high})"


def steps_to_goal(goal: float, run: RecordedRun) -> float:
    """Return a run's env steps to the goal, or all if it misses it; leaving it out would favour a failing method."""
    return float(np.fmin(run.steps_to(goal), run.env_steps)) if np.isfinite(goal) else np.nan


def describe_tasks(outcome: ExperimentOutcome, arms: Sequence[Arm], baseline: Arm | None) -> Iterator[str]:
    """Yield a table for each kind of episodes that the runs have by task, and its comparisons with the baseline."""
    for kind, episodes in TASK_RETURNS.items():
        if names := dict.fromkeys(name for arm in arms for run in arm.runs.values() for name in run.task_returns(kind)):
            numbers = {"mean": partial(_over_tasks, np.mean, kind), "worst task": partial(_over_tasks, np.min, kind)}
            rows = [["", *numbers, *names]]
            for arm in arms:
                overall = (arm.estimate(number, interquartile_mean) for number in numbers.values())
                of_tasks = (arm.estimate(partial(_of_task, name, kind), interquartile_mean).value for name in names)
                rows.append([arm.value, *map(format_estimate, overall), *map(format_score, of_tasks)])
            yield from ["", f"  by task, in {episodes}: interquartile means of the runs; each has its own worst task"]
            yield from align_columns(rows)
            for arm, other in rivals(arms, baseline):
                yield from compare_numbers(numbers, arm, other, outcome.plan.margin)


def _over_tasks(summarize: Callable[[list[float]], Any], kind: str, run: RecordedRun) -> float:
    return float(summarize(list(run.task_returns(kind).values()) or [np.nan]))


def _of_task(name: str, kind: str, run: RecordedRun) -> float:
    return run.task_returns(kind).get(name, np.nan)
