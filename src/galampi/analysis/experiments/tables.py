"""Tables of experiments: the claim, the numbers of each arm, and comparisons with the baseline."""

import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import permutations
from operator import attrgetter, methodcaller
from typing import Any

import numpy as np

from galampi.analysis.confidence_intervals import (
    Estimate,
    difference,
    difference_of_shares,
    finding,
    geometric_mean,
    interquartile_mean,
    mean,
    probability_of_improvement,
    share,
)
from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.run_record import TASK_RETURNS, RecordedRun
from galampi.analysis.figures.learning_curves import PUBLISHED_RETURNS, PUBLISHED_STEPS
from galampi.analysis.steps_and_times import Floats
from galampi.analysis.text_format import align_columns, name_environments
from galampi.runtime.format_numbers import plural

_Numbers = Mapping[str, Callable[[RecordedRun], float]]
"""Numbers of a run, by their labels."""
_FINAL_RETURN = attrgetter("final_return")
_RETURNS: _Numbers = {"final return": _FINAL_RETURN, "area": attrgetter("area")}
_WIDTH = 110
_LEGEND = {
    "factor": "multiplier of the tuned setting",
    "env steps needed": "env steps of all ranks until the learning curve reaches the threshold, accurate to 0.5 % of "
    "the budget; median, min and max of the runs that reach it",
    "seconds": "job time until then; median of these runs",
    "return": "final return; mean of the runs, and its standard error",
    "evaluated": "mean return of the last policy in fresh episodes, with stochastic actions",
    "distance, %": "distance of all ranks to their mean, divided by the norm of their parameters; median over time, "
    "geometric mean of the runs",
    "bound, %": "bound on this distance by Proposition 1 of the GALA paper",
    "final return": "mean return at the end of a run; interquartile mean of the runs",
    "area": "mean height of the learning curve from the tenth episode on; interquartile mean of the runs",
    "best run": "highest final return of a run",
    "successes": "runs whose final return reaches the goal, which lies halfway from random play to the final return of "
    "the best row",
    "env steps to goal": "env steps of all ranks until the learning curve first reaches the goal; median of the runs. "
    "In a ratio, a run that never reaches it counts with all its env steps",
    "env steps/s": "env steps of all ranks per second of job time; geometric mean of the runs",
    "sent, MB": "megabytes that all ranks have sent; mean of the runs",
    "effective step": "how far the mean of all ranks moves, relative to the optimizer steps of a rank",
    "within the bound": "runs whose distance never exceeds the bound of Proposition 1. A run without a bound counts "
    "if its last distance is within the largest bound of the baseline's run with the same seed",
}
"""Meaning of the columns."""


def format_outcome(outcome: ExperimentOutcome) -> str:
    """Return the table of an experiment, with its claim and the results that would refute it."""
    plan = outcome.plan
    *fewer, most = sorted(set(outcome.planned_ranks))
    ranks = f"{fewer[0]} to {most} ranks" if fewer else plural(most, "rank")
    count = f"{len(outcome.runs)} of {len(outcome.planned_ranks)} runs, {ranks} each"
    facts = {(str(run.about["processor"]), str(run.about["date"])) for run in outcome.runs}
    _, compare = _TABLES[outcome.plan.statistic]
    columns: Iterable[str] = ()
    lines = []
    for common, arms in outcome.groups.items():
        recorded = [arm for arm in arms if arm.runs]
        lines += ["", common or "all runs"]
        if recorded:
            rows_by_column = list(describe_arms(outcome, arms).values())
            columns = rows_by_column[0]
            lines += align_columns([tuple(columns), *(tuple(row.values()) for row in rows_by_column)])
            lines += [*compare(outcome, recorded), *_remarks(outcome, recorded), *describe_tasks(outcome, recorded)]
        if missing := [arm.value for arm in arms if not arm.runs]:
            lines.append(f"  no runs yet: {', '.join(missing)}")
    intervals = () if plan.statistic == "score" else explain_intervals(plan.margin)
    legend = {column: _LEGEND[column] for column in columns if column in _LEGEND}
    episodes = "recent" if all("num_recent" in run.about for run in outcome.runs) else "last 100"
    means = f"Final returns are means of the {episodes} episodes, and curves of {outcome.plan.window} episodes."
    means += " Pictures show the recent episodes." * outcome.draws_recent
    if any(run.task_returns("task_returns") for run in outcome.runs):
        means += "\nWith several tasks, each return is the mean over the tasks' means."
    return "\n".join([*heading(plan.claim, plan.refuted_if, count, facts, legend), means, *intervals, *lines])


def describe_arms(outcome: ExperimentOutcome, arms: Sequence[Arm]) -> dict[str, dict[str, str]]:
    """Return the cells of a group's table, by recorded arm and heading."""
    describe, _ = _TABLES[outcome.plan.statistic]
    rows = {}
    for arm in (arm for arm in arms if arm.runs):
        rows[arm.value] = {"": arm.value, "runs": str(len(arm.runs))} | describe(outcome, arm, arms)
        if any(run.total_bytes > 0 for run in outcome.runs):
            rows[arm.value]["sent, MB"] = format_score(arm.estimate(attrgetter("total_bytes"), mean).value / 1e6)
    return rows


def heading(claim: str, refuted_if: str, count: str, facts: set[tuple[str, str]], legend: dict[str, str]) -> list[str]:
    """Return the lines above a table: the claim, the processors and dates in `facts`, and the legend."""
    processors, dates = (sorted(set(each)) for each in zip(*facts, strict=True))
    period = f"{dates[0]}{f' to {dates[-1]}' if len(dates) > 1 else ''}"
    entries = [f"{column}: {meaning}" for column, meaning in legend.items()]
    return [
        *textwrap.wrap(f"claim: {claim}", _WIDTH),
        *textwrap.wrap(refuted_if and f"refuted if: {refuted_if}", _WIDTH),
        "",
        f"{count}; {', '.join(processors)}; {period}",
        *(line for entry in entries for line in textwrap.wrap(entry, _WIDTH, subsequent_indent="  ")),
    ]


def explain_intervals(margin: float | None) -> list[str]:
    """Return the lines that explain comparisons."""
    words = "none, so no result can show equality" if margin is None else f"{margin:,.10g}"
    return [
        "differences: mean over pairs of runs with the same seed; brackets: 95 % intervals",
        f"inconclusive: the interval shows neither a difference nor equality; margin: {words}",
    ]


def _remarks(outcome: ExperimentOutcome, arms: Sequence[Arm]) -> Iterator[str]:
    can_fail = outcome.plan.statistic != "score"
    ending = "; counted as failed, and left out of the means" if can_fail else " in training"
    for arm in arms:
        if count := sum(np.isnan(run.area).item() for run in arm.runs.values() if len(run.curve)):
            yield f"  {arm.value}: {plural(count, 'run')} had too few episodes for a return{ending}"
        if early := [done for run in arm.runs.values() if (done := run.env_steps / run.job.total_env_steps) < 1]:
            count_of_runs = plural(len(early), "run")
            yield f"  {arm.value}: {count_of_runs} ended before total_env_steps, the shortest at {min(early):.1%}"


def describe_tasks(outcome: ExperimentOutcome, arms: Sequence[Arm]) -> Iterator[str]:
    """Yield a table for each kind of episodes that the runs have by task, and its comparisons with the baseline."""
    for kind, episodes in TASK_RETURNS.items():
        if names := dict.fromkeys(name for arm in arms for run in arm.runs.values() for name in run.task_returns(kind)):
            numbers = {"mean": partial(over_tasks, np.mean, kind), "worst task": partial(over_tasks, np.min, kind)}
            rows = [["", *numbers, *names]]
            for arm in arms:
                overall = (arm.estimate(number, interquartile_mean) for number in numbers.values())
                of_tasks = (arm.estimate(partial(_of_task, name, kind), interquartile_mean).value for name in names)
                rows.append([arm.value, *map(_format_estimate, overall), *map(format_score, of_tasks)])
            yield from ["", f"  by task, in {episodes}: interquartile means of the runs; each has its own worst task"]
            yield from align_columns(rows)
            for arm, other in _rivals(outcome, arms):
                yield from _compare_numbers(numbers, arm, other, outcome.plan.margin)


def over_tasks(summarize: Callable[[list[float]], Any], kind: str, run: RecordedRun) -> float:
    """Return a summary of the tasks' returns in one kind of episodes; NaN if the run has none."""
    return float(summarize(list(run.task_returns(kind).values()) or [np.nan]))


def _of_task(name: str, kind: str, run: RecordedRun) -> float:
    return run.task_returns(kind).get(name, np.nan)


def _rivals(outcome: ExperimentOutcome, arms: Sequence[Arm]) -> list[tuple[Arm, Arm]]:
    """Pair each other arm of a group with the baseline, if that is among them."""
    return [(arm, other) for arm, other in permutations(arms, 2) if other.value == outcome.plan.baseline]


def _compare_numbers(numbers: _Numbers, arm: Arm, baseline: Arm, margin: float | None) -> Iterator[str]:
    """Yield a line with the difference from the baseline in each of some numbers."""
    for label, number in numbers.items():
        if (pairs := arm.pairs(baseline, number)).size:
            change, seeds = difference(*pairs), plural(pairs.shape[1], "seed")
            text = f"{_format_estimate(change)}: {finding(change, margin)}"
            yield f"  {label}, {arm.value} minus {baseline.value}, {seeds}: {text}"


def format_score(number: float, like: float | None = None) -> str:
    """Return a number with the decimals that suit it, or another one; a dash for NaN."""
    size = abs(number if like is None else like)
    return f"{number:,.{0 if size >= 100 else 1 if size >= 1 else 2}f}" if np.isfinite(number) else "-"


def mean_and_error(values: Sequence[float]) -> str:
    """Return the mean, and of several values its standard error."""
    mean = float(np.mean(values))
    if len(values) == 1 or np.isnan(mean):
        return format_score(mean)
    return f"{format_score(mean)} ± {format_score(np.std(values, ddof=1) / np.sqrt(len(values)), like=mean)}"


def _format_estimate(estimate: Estimate) -> str:
    """Return a return and its interval, all with the decimals that suit the largest of the three numbers."""
    value, low, high = (format_score(each, like=np.nan_to_num(np.abs(estimate)).max()) for each in estimate)
    return value if np.isnan(estimate.low) else f"{value} ({low} to {high})"


def _cell(values: Any, summarize: Callable[[Any], Any], spec: str) -> str:
    """Return a number computed from the values of some runs; a dash if there are none, or a run has no value."""
    values = np.asarray(values, float)
    return f"{summarize(values):{spec}}" if len(values) and np.isfinite(values).all() else "-"


def _describe_returns(outcome: ExperimentOutcome, arm: Arm, group: Sequence[Arm]) -> dict[str, str]:
    """Return the cells of an arm's row by their headings, for the statistic `return`."""
    return {
        "factor": "-" if arm.factor is None else f"{arm.factor:g}",
        **_successes(outcome, arm),
        **_returns(outcome, arm, "final_return", "area"),
        "effective step": _cell([run.about["effective_step"] for run in arm.runs.values()], np.mean, ".3f"),
    }


def _describe_steps(outcome: ExperimentOutcome, arm: Arm, group: Sequence[Arm]) -> dict[str, str]:
    by_seed = arm.numbers(methodcaller("steps_to", outcome.plan.threshold))
    reached, seconds = list(by_seed.values()), [arm.runs[seed].seconds_at(steps) for seed, steps in by_seed.items()]
    evaluated = "; ".join(format_score(run.evaluated) for run in arm.runs.values())
    return {
        f"reach {outcome.plan.threshold:g}": f"{share(len(reached), len(arm.runs)):.2f}",
        "env steps needed": _cell(reached, np.median, ",.0f"),
        "min": _cell(reached, min, ",.0f"),
        "max": _cell(reached, max, ",.0f"),
        "seconds": _cell(seconds, np.median, ",.0f"),
        **_returns(outcome, arm, "final_return"),
        **({"evaluated": evaluated} if outcome.plan.fresh_episodes else {}),
    }


def _describe_distances(outcome: ExperimentOutcome, arm: Arm, group: Sequence[Arm]) -> dict[str, str]:
    are_inside = [run.is_inside for run in arm.runs.values() if len(run.bound)]
    baseline = next((each for each in group if each.value == outcome.plan.baseline), None)
    if not are_inside and baseline is not None:
        pairs = [(run, baseline.runs[seed]) for seed, run in arm.runs.items() if seed in baseline.runs]
        are_inside = [
            run.distance[-1] <= other.bound.max() for run, other in pairs if len(run.distance) and len(other.bound)
        ]
    return {
        "distance, %": _cell([run.relative_distance for run in arm.runs.values()], geometric_mean, ".2f"),
        "bound, %": _cell([run.relative_bound for run in arm.runs.values()], geometric_mean, ".2f"),
        "within the bound": f"{sum(are_inside)} of {len(are_inside)}" if are_inside else "-",
        **_successes(outcome, arm),
        **_returns(outcome, arm, "final_return"),
    }


def _successes(outcome: ExperimentOutcome, arm: Arm) -> dict[str, str]:
    threshold = outcome.plan.threshold
    return {f"return >= {threshold:g}": f"{share(sum(arm.are_successes(threshold)), len(arm.runs)):.2f}"}


def _returns(outcome: ExperimentOutcome, arm: Arm, *names: str) -> dict[str, str]:
    spec = f".{outcome.decimals}f"
    return {
        name.replace("_", " "): _cell(list(arm.numbers(attrgetter(name)).values()), interquartile_mean, spec)
        for name in names
    }


def _compare_steps(outcome: ExperimentOutcome, arms: Sequence[Arm]) -> Iterator[str]:
    numbers = {"env steps needed": methodcaller("steps_to", outcome.plan.threshold)}
    for arm, other in _rivals(outcome, arms):
        yield from _compare_numbers(numbers, arm, other, outcome.plan.margin)


def _compare_returns(outcome: ExperimentOutcome, arms: Sequence[Arm]) -> Iterator[str]:
    threshold = outcome.plan.threshold
    for arm, other in _rivals(outcome, arms):
        change = difference_of_shares(arm.are_successes(threshold), other.are_successes(threshold))
        label = f"share with a return >= {threshold:g}"
        yield f"  {label}, {arm.value} minus {other.value}, unpaired: {change:+.2f}: {finding(change)}"
        yield from _compare_numbers(_RETURNS, arm, other, outcome.plan.margin)
        if (pairs := arm.pairs(other, attrgetter("final_return"))).size:
            yield f"  a run of {arm.value} ends better with probability {probability_of_improvement(*pairs):.2f}"


def _compare_growth(outcome: ExperimentOutcome, arms: Sequence[Arm]) -> Iterator[str]:
    distance, bound = (growth_exponent(arms, attrgetter(f"relative_{name}")) for name in ("distance", "bound"))
    if distance is not None and bound is not None:
        compared = outcome.plan.compared
        yield f"  exponent of the growth with {compared} > 0: distance {distance:.2f}, bound {bound:.2f}"


def growth_exponent(arms: Sequence[Arm], number: Callable[[RecordedRun], float]) -> Estimate | None:
    """Return the exponent of the growth of a number of each run with the arms' values above 0.

    None unless two such arms have a seed in common for which all have that number.
    """
    arms = [arm for arm in arms if arm.value.replace(".", "", 1).isdigit() and float(arm.value) > 0]
    numbers = [arm.numbers(number) for arm in arms]
    seeds = [seed for seed in numbers[0] if all(seed in each for each in numbers)] if len(arms) > 1 else []
    if not seeds:
        return None
    logs = np.log([[each[seed] for seed in seeds] for each in numbers])
    slopes = np.polyfit(np.log([float(arm.value) for arm in arms]), logs, 1)[0]
    return mean(slopes)


def _describe_scores(outcome: ExperimentOutcome, arm: Arm, group: Sequence[Arm]) -> dict[str, str]:
    """Return the cells of an arm's row by their headings, for the statistic `score`."""
    runs = list(arm.runs.values())
    # Some records of earlier releases have only a curve.
    scores = [run.final_return if "num_recent" in run.about else run.curve[-1] for run in runs]
    cells = {"env steps": f"{max(run.env_steps for run in runs):,.0f}", "return": mean_and_error(scores)}
    cells["each seed"] = "; ".join(map(format_score, scores))
    if outcome.plan.fresh_episodes:
        cells["evaluated"] = format_score(float(np.mean([run.evaluated for run in runs])))
    return cells


def compare_with_published(outcome: ExperimentOutcome, arms: Sequence[Arm]) -> Iterator[str]:
    """Yield a line for each published score of some arms."""
    for source, at, score in dict.fromkeys(each for arm in arms for each in published_scores(arm)):
        yield f"  {source}: {format_score(score)} after {at:,.0f} env steps"


def published_scores(arm: Arm) -> Iterator[tuple[str, float, float]]:
    """Yield source, env steps and return of each published curve at the env steps of an arm, as far as it reaches."""
    for source, (env_steps, returns) in published_curves(arm).items():
        at = np.clip(max(run.env_steps for run in arm.runs.values()), env_steps[0], env_steps[-1])
        yield source, at, np.interp(at, env_steps, returns)


def published_curves(arm: Arm) -> dict[str, Floats]:
    """Return env steps and returns, [2, K], by their source: those of the plan, or else A2C's on Atari games."""
    curves = {source: np.array(sorted(points)).T for source, points in arm.published.items()}
    games = {name_environments(run.job) for run in arm.runs.values() if not arm.published}
    for game in games & PUBLISHED_RETURNS.keys():
        curves["A2C of OpenAI Baselines"] = np.array([PUBLISHED_STEPS, PUBLISHED_RETURNS[game]])
    return curves


def find_goal(arms: Sequence[Arm]) -> float:
    """Return the goal of a group: halfway from random play to the best arm's final return; NaN if no arm is better.

    The statistic `methods` measures successes and env steps by this goal, so a plan gives a verdict after any budget.
    """
    random = arms[0].random_return
    finals = [arm.estimate(_FINAL_RETURN, interquartile_mean).value for arm in arms]
    return (random + max((each for each in finals if each > random), default=np.nan)) / 2


def describe_methods(outcome: ExperimentOutcome, arm: Arm, group: Sequence[Arm]) -> dict[str, str]:
    """Return the cells of an arm's row by their headings, for the statistic `methods`."""
    goal = find_goal(group)
    needed = np.nan_to_num([run.steps_to(goal) for run in arm.runs.values()], nan=np.inf)
    distance = arm.estimate(attrgetter("relative_distance"), geometric_mean).value
    return {
        "final return": _format_estimate(arm.estimate(_FINAL_RETURN, interquartile_mean)),
        "best run": format_score(max(arm.numbers(_FINAL_RETURN).values(), default=np.nan)),
        "successes": f"{sum(arm.are_successes(goal))} of {len(arm.runs)}" if np.isfinite(goal) else "-",
        "env steps to goal": f"{np.median(needed):,.0f}" if np.isfinite(np.median(needed)) else "-",
        "env steps/s": f"{arm.estimate(attrgetter('steps_per_s'), geometric_mean).value:,.0f}",
        "distance, %": f"{distance:.2f}" if np.isfinite(distance) else "-",
    }


def compare_methods(outcome: ExperimentOutcome, arms: Sequence[Arm]) -> Iterator[str]:
    """Yield the goal, and lines that compare each arm with the baseline."""
    goal = find_goal(arms)
    yield f"  random play: {format_score(arms[0].random_return)}; goal: {format_score(goal)}"
    costs: _Numbers = {"env steps to goal": partial(steps_to_goal, goal), "env steps/s": attrgetter("steps_per_s")}
    for arm, other in _rivals(outcome, arms):
        yield from _compare_numbers(_RETURNS, arm, other, outcome.plan.margin)
        for label, cost in costs.items():
            if (pairs := arm.pairs(other, cost)).size:
                ratio, seeds = geometric_mean(pairs[0] / pairs[1]), plural(pairs.shape[1], "seed")
                yield f"  {label}, {arm.value} / {other.value}, {seeds}: {ratio:.2f}: {finding(ratio, equal_at=1)}"


def steps_to_goal(goal: float, run: RecordedRun) -> float:
    """Return a run's env steps to the goal, or all if it misses it; leaving it out would favour a failing method."""
    return float(np.fmin(run.steps_to(goal), run.env_steps)) if np.isfinite(goal) else np.nan


_DescribeArm = Callable[[ExperimentOutcome, Arm, Sequence[Arm]], dict[str, str]]
_Compare = Callable[[ExperimentOutcome, Sequence[Arm]], Iterable[str]]
_TABLES: dict[str, tuple[_DescribeArm, _Compare]] = {
    "return": (_describe_returns, _compare_returns),
    "steps": (_describe_steps, _compare_steps),
    "distance": (_describe_distances, _compare_growth),
    "score": (_describe_scores, compare_with_published),
    "methods": (describe_methods, compare_methods),
}
"""Functions for the cells of an arm and for the lines below them, by the plan's `statistic`."""
