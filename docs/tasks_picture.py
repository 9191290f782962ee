"""Draws each run's mean and worst task in the two experiments on tasks: python tasks_picture.py PICTURE."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from tables import OVER_TASKS, TASK_PLANS, outcome, over_tasks

from galampi.analysis.experiments.outcome import Arm
from galampi.analysis.experiments.run_record import RecordedRun
from galampi.analysis.figures.drawing import LINES, figure_style, save_canvas


def draw_runs(arms: list[Arm], number: Callable[[RecordedRun], float], axes: Axes) -> None:
    """Draw a row for each arm, with a dot for each run. Offsets keep equal returns apart."""
    for row, (arm, style) in enumerate(zip(arms, LINES(), strict=False)):
        returns = list(arm.numbers(number).values())
        axes.plot(returns, row + np.linspace(-0.2, 0.2, len(returns)), "o", color=style["color"], markersize=4)
    axes.set_yticks(range(len(arms)), [arm.value for arm in arms])
    axes.set_ylim(len(arms) - 0.5, -0.5)


if __name__ == "__main__":
    with figure_style():
        figure = Figure(figsize=(8, 4.6), layout="constrained")
        grid = figure.subplots(2, 2, sharex="row", sharey="row")
        for panels, (title, (name, kind)) in zip(grid, TASK_PLANS.items(), strict=True):
            (arms,) = outcome(name).groups.values()
            for axes, (label, summarize) in zip(panels, OVER_TASKS.items(), strict=True):
                draw_runs(arms, partial(over_tasks, summarize, kind), axes)
                axes.set_title(f"{title}: {label}", loc="left")
                axes.set_xlabel("return of each seed")
        save_canvas(figure, Path(sys.argv[1]), dpi=160)
