"""Prints what each arm of an experiment needs to reach nine tenths of the baseline's gain in fresh episodes.

    python benchmarks/speedup.py EXPERIMENT [--picture FILE]

The plan needs `fresh_episodes`, and kept checkpoints.
"""

import argparse
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from programs import errors_in_one_line

from galampi.analysis.experiments.outcome import Arm
from galampi.analysis.experiments.picture import Panel, save_panels
from galampi.analysis.experiments.run_record import RecordedRun
from galampi.analysis.experiments.tables import format_score, mean_and_error
from galampi.analysis.figures.drawing import FAINT, LINES
from galampi.analysis.steps_and_times import Floats
from galampi.analysis.text_format import align_columns
from galampi.errors import UserError
from galampi.launch.plans.plan import read_plan
from galampi.launch.plans.plan_records import read_outcome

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


def describe_speedup(arm: Arm, baseline: Arm | None) -> dict[str, str]:
    """Return the cells of an arm's row by their headings."""
    cells = {"evaluated": mean_and_error([run.evaluated for run in arm.runs.values()])}
    if baseline is not None:
        (random, *_, last), goal = mean_curve(baseline), goal_of(baseline)
        cells["share of gain"] = f"{(mean_curve(arm)[-1] - random) / (last - random):.2f}" if last > random else "-"
        for name, cost in COSTS.items():
            ratio = cost_of(baseline, cost, goal) / cost_of(arm, cost, goal)
            cells[f"times fewer {name}"] = f"{ratio:.1f}" if np.isfinite(ratio) else "not reached"
    return cells


def state_goal(baseline: Arm | None) -> Iterator[str]:
    """Yield lines with the return to reach, and with the baseline's costs."""
    if baseline is not None:
        goal = goal_of(baseline)
        yield f"  return to reach: {format_score(goal)}, nine tenths of the baseline's gain"
        for name, cost in COSTS.items():
            yield f"  {name} of the baseline until then: {format_score(cost_of(baseline, cost, goal))}"


def draw_speedup(arms: Sequence[Arm], baseline: Arm | None, axes: Axes) -> None:
    """Draw the mean return of fresh episodes against CPU seconds, and the return to reach."""
    cost = "CPU seconds per rank"
    for arm, style in zip(arms, LINES(), strict=False):
        axes.plot(mean_curve(arm, COSTS[cost]), mean_curve(arm), **style, label=arm.value)
    if baseline is not None:
        axes.axhline(goal_of(baseline), color=FAINT, linewidth=0.8, linestyle=":")
    axes.set(xlabel=cost, ylabel="mean return of fresh episodes")


def show_speedup(folder: Path, picture: Path | None) -> None:
    """Print a table for each group of arms, and draw their curves."""
    outcome, panels = read_outcome(read_plan(folder), folder), list[Panel]()
    if not all(len(run.fresh_at) for run in outcome.runs):
        raise UserError(f"{folder}: has runs without fresh episodes; its plan needs fresh_episodes")
    for common, of_group in outcome.groups.items():
        if arms := [arm for arm in of_group if arm.runs]:
            baseline = next((arm for arm in arms if arm.value == outcome.plan.baseline), None)
            rows = [{"": arm.value} | describe_speedup(arm, baseline) for arm in arms]
            table = align_columns([list(rows[0]), *(list(row.values()) for row in rows)])
            print(common or "all runs", *table, *state_goal(baseline), sep="\n")
            panels.append((common, partial(draw_speedup, arms, baseline)))
    if picture is not None:
        save_panels([panels], picture)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, help="folder with a plan.toml and its records")
    parser.add_argument("--picture", type=Path, metavar="FILE", help="also draw the returns against CPU seconds")
    with errors_in_one_line():
        show_speedup(**vars(parser.parse_args()))
