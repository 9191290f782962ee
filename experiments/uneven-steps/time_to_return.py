"""Env steps and seconds until the runs of the plan reach a return. As a script, it draws the picture of README.md."""

import sys
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from step_times import KINDS, METHODS, durations_s, ends_s

from galampi.analysis.confidence_intervals import geometric_mean
from galampi.analysis.experiments.outcome import ExperimentOutcome
from galampi.analysis.figures.drawing import INK, SERIES, figure_style, save_canvas
from galampi.launch.plans.plan import read_plan
from galampi.launch.plans.plan_records import read_outcome

GOALS = {"film": -1.35, "inventory": -300, "room": -100, "Pendulum": -400}
_ARMS = {"even": "even", "SUMO": "slow ranks", "slow ranks": "slow ranks"}
"""Runs of push-sum for each kind of times. With SUMO's, too, the ranks' rollouts drift apart."""
_TITLES = ("even steps", "step times of SUMO", "random times, and one slow rank")


def costs(outcome: ExperimentOutcome, task: str, kind: str, method: str, *, waits: bool = True) -> np.ndarray:
    """Return env steps and seconds of the S seeds that all arms have, [2, S].

    A run that misses its return counts in full. Without `waits`, every simulator is always busy.
    """
    arms = {arm.value: arm for arm in outcome.groups[f"task = {task}"]}
    arm = arms[_ARMS[kind] if method == "push-sum" else method]
    seeds = sorted(set(arm.runs).intersection(*(each.runs for each in arms.values())))
    job, num_ranks = next(iter(arm.runs.values())).job, max(outcome.planned_ranks)
    env_steps = np.floor(np.fmin([arm.runs[seed].steps_to(GOALS[task]) for seed in seeds], job.total_env_steps))
    # The times that `TakeTurns` drew. No rank takes twice its share of the env steps.
    durations = durations_s(kind, 0, num_ranks, 2 * job.total_env_steps // num_ranks)

    def length_after(num_steps: int) -> int:
        return job.rollout_length_after(num_steps * num_ranks, num_ranks)

    ends = ends_s(method if waits else "push-sum", durations, length_after)
    return np.array([env_steps, np.interp(env_steps - 1, np.arange(ends.size), np.sort(ends, axis=None))])


def draw(outcome: ExperimentOutcome, path: str) -> None:
    """Draw a bar for the mean time of each method, and a dot for each seed."""
    figure, rows = Figure(figsize=(9.6, 3.3), layout="constrained"), np.arange(len(GOALS))
    for axes, kind, title in zip(figure.subplots(1, 3, sharex=True, sharey=True), KINDS, _TITLES, strict=True):
        for offset, method, color in zip((-0.19, 0.19), METHODS, SERIES, strict=False):
            minutes = [costs(outcome, task, kind, method)[1] / 60 for task in GOALS]
            axes.barh(rows + offset, [geometric_mean(each).value for each in minutes], 0.35, color=color)
            axes.plot(np.concatenate(minutes), np.repeat(rows + offset, list(map(len, minutes))), ".", c=INK, ms=3)
        axes.set_title(title, loc="left", fontsize=10)
        axes.grid(visible=False, axis="y")
    axes.set_yticks(rows, ["film, PPO", "inventory, PPO", "room, A2C", "Pendulum, PPO"])
    axes.invert_yaxis()
    figure.legend(axes.containers, ["gossip (push-sum)", "allreduce"], loc="outside upper center", ncols=2)
    figure.supxlabel("minutes to reach a return, if an env step takes a second", fontsize=9.5)
    save_canvas(figure, Path(path), dpi=160)


if __name__ == "__main__":
    plan = read_plan(folder := Path(__file__).parent)
    with figure_style():
        draw(read_outcome(plan, folder), sys.argv[1])
