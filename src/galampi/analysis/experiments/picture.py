"""Pictures of experiments: curves of the return, and of the distance between ranks."""

import itertools
import math
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure as Canvas
from matplotlib.figure import SubFigure

from galampi.analysis.confidence_intervals import over_runs
from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.run_record import RecordedRun
from galampi.analysis.experiments.tables import published_curves
from galampi.analysis.figures import drawing
from galampi.analysis.figures.drawing import INK, LINES, MAX_DRAWN_RUNS, bytes_axis, steps_axis, time_axis
from galampi.analysis.steps_and_times import Floats

Panel = tuple[str, Callable[[Axes], None]]
"""Title and drawing function of a panel."""
_PANEL_IN = (3.0, 2.1)
_MARGIN_IN = 0.8
"""Height of the legend and the label that the panels of a block share."""
_USUAL_COLUMNS = 3


class _View(NamedTuple):
    """A panel with a curve of each run."""

    curve: Callable[[RecordedRun], tuple[Floats, Floats]]  # x and y.
    axis: Callable[[float], tuple[float, str]]  # Unit and label of x, from its largest value.
    label: str  # Label of y.
    logarithmic_axis: Literal["x", "y"] | None = None


_RETURN = _View(lambda run: (run.curve_at, run.curve), steps_axis, "return")
_RETURN_BY_TIME = _View(lambda run: (run.seconds_at(run.curve_at), run.curve), time_axis, "return")
_DISTANCE = _View(lambda run: (run.distance_at_s, run.relative_distances), time_axis, "distance between ranks, %")
_BYTES = _View(attrgetter("curve_by_bytes"), bytes_axis, "return", logarithmic_axis="x")
_WORST_TASK = _View(lambda run: (run.curve_at, run.worst_curve), steps_axis, "return of the worst task")
_VIEWS = {
    "return": [_RETURN],
    "steps": [_RETURN],
    "distance": [_RETURN, _DISTANCE._replace(logarithmic_axis="y")],
    "score": [],
    "methods": [_RETURN, _RETURN_BY_TIME, _DISTANCE],
}
"""Views by the plan's `statistic`. For scores, `_draw_scores` draws the return."""


def save_picture(outcomes: Sequence[ExperimentOutcome], path: Path) -> None:
    """Draw some experiments below one another, as PNG, PDF or SVG."""
    save_panels([_panels(outcome) for outcome in outcomes], path)


def save_panels(blocks: Sequence[list[Panel]], path: Path) -> None:
    """Draw blocks of panels below one another. The panels of a block share a legend."""
    with drawing.figure_style():
        shapes = [_grid_shape(panels) for panels in blocks]
        heights_in = [_MARGIN_IN + _PANEL_IN[1] * num_rows for num_rows, _ in shapes]
        num_columns = max(_USUAL_COLUMNS, *(num_columns for _, num_columns in shapes))
        canvas = Canvas(figsize=(num_columns * _PANEL_IN[0], sum(heights_in)), layout="constrained")
        places = canvas.add_gridspec(len(blocks), height_ratios=heights_in, hspace=0.04)
        for row, panels in enumerate(blocks):
            _draw_block(canvas.add_subfigure(places[row]), panels, shapes[row])
        drawing.save_canvas(canvas, path, dpi=160)


def _panels(outcome: ExperimentOutcome) -> list[Panel]:
    """Return the panels of each group of arms."""
    statistic, panels = outcome.plan.statistic, list[Panel]()
    for common, of_group in outcome.groups.items():
        if arms := [_with_recent_curves(arm) if outcome.draws_recent else arm for arm in of_group if arm.runs]:
            # Settings keep their names, but an environment or a case speaks for itself.
            title = re.sub(r"environment\.id = (\S*:)?(ALE/)?|(?<![\w.])\w+ = |-v\d+\b", "", common)
            views = list(_VIEWS[statistic])
            if any(len(run.worst_curve) for run in outcome.runs):
                views.append(_WORST_TASK)
            if any(run.total_bytes > 0 for arm in arms for run in arm.runs.values()):
                views.append(_BYTES)
            if statistic == "score":
                panels.append((title, partial(_draw_scores, outcome, arms)))
            panels += [(title, partial(_draw_runs, outcome, arms, view)) for view in views]
    return panels


def _with_recent_curves(arm: Arm) -> Arm:
    runs = {k: replace(run, curve=run.recent_curve, worst_curve=run.recent_worst_curve) for k, run in arm.runs.items()}
    return replace(arm, runs=runs)


def _grid_shape(panels: list[Panel]) -> tuple[int, int]:
    """Return the numbers of rows and columns. If several titles have several panels each, each title has a row."""
    counts = Counter(title for title, _ in panels).values()
    if len(counts) > 1 and min(counts) == max(counts) > 1:
        return len(counts), max(counts)
    rows = math.ceil(len(panels) / _USUAL_COLUMNS)
    return rows, math.ceil(len(panels) / rows)


def _draw_block(canvas: SubFigure, panels: list[Panel], shape: tuple[int, int]) -> None:
    """Draw panels in a grid. A legend or the label of an axis that holds for all panels is drawn once."""
    grid = [canvas.add_subplot(*shape, number + 1) for number in range(len(panels))]
    for axes, (title, draw) in zip(grid, panels, strict=True):
        axes.set_title(title, fontsize=9.5, loc="left", weight="bold")
        draw(axes)
        drawing.keep_underscores(axes)
    handles, labels = max((axes.get_legend_handles_labels() for axes in grid), key=lambda legend: len(legend[1]))
    if all(set(axes.get_legend_handles_labels()[1]) <= set(labels) for axes in grid):
        canvas.legend(handles, labels, loc="outside upper center", ncols=5)
    else:
        for axes in grid:
            axes.legend()
    for name, label_all in (("xaxis", canvas.supxlabel), ("yaxis", canvas.supylabel)):
        if len(grid) > 1 and len({getattr(axes, name).get_label_text() for axes in grid}) == 1:
            label_all(getattr(grid[0], name).get_label_text(), fontsize=9.5)
            for axes in grid:
                getattr(axes, name).set_label_text("")


def _styles_of_arms(outcome: ExperimentOutcome) -> dict[str, dict[str, Any]]:
    """Return color and line style by the value of an arm."""
    values = dict.fromkeys(arm.value for arms in outcome.groups.values() for arm in arms)
    return dict(zip(values, LINES(), strict=False))


def _draw_runs(outcome: ExperimentOutcome, arms: list[Arm], view: _View, axes: Axes) -> None:
    """Draw the interquartile mean of each arm's curves as far as all reach, with its interval or with each run."""
    curves = {arm.value: [xy for xy in map(view.curve, arm.runs.values()) if np.isfinite(xy[1]).any()] for arm in arms}
    scale, x_label = view.axis(max((x[-1] for each in curves.values() for x, _ in each), default=0.0))
    for name, own in filter(itemgetter(1), curves.items()):
        style, at = _styles_of_arms(outcome)[name], min((x for x, _ in own), key=itemgetter(-1))
        middle, low, high = over_runs(np.stack([np.interp(at, x, y) for x, y in own]))
        axes.plot(at / scale, middle, **style, label=name)
        if len(own) > MAX_DRAWN_RUNS:
            drawing.draw_band(axes, at / scale, low, high, style["color"])
        else:
            for x, y in own:
                axes.plot(x / scale, y, **style, linewidth=0.6, alpha=0.45)
    if view.logarithmic_axis:
        drawing.make_logarithmic(axes, view.logarithmic_axis)
    drawing.cut_wide_bands(axes)
    axes.set(xlabel=x_label, ylabel=view.label)


def _draw_scores(outcome: ExperimentOutcome, arms: list[Arm], axes: Axes) -> None:
    """Draw the learning curve of each run, and the published returns up to the first beyond the curves."""
    end = max(run.env_steps for arm in arms for run in arm.runs.values())
    scale, x_label = steps_axis(end)
    styles = _styles_of_arms(outcome)
    for arm in arms:
        for number, run in enumerate(arm.runs.values()):
            shown, label = run.curve_at <= 1.01 * run.env_steps, None if number else arm.value
            axes.plot(run.curve_at[shown] / scale, run.curve[shown], **styles[arm.value], label=label)
    drawn = set()
    for arm in arms:
        for (source, (env_steps, returns)), marker in zip(published_curves(arm).items(), itertools.cycle("os^")):
            # A single score in the color of an arm would look like one of its results.
            color, line = (styles[arm.value]["color"], "--") if len(env_steps) > 1 else (INK, "none")
            style: dict[str, Any] = {"color": color, "linestyle": line, "marker": marker, "markerfacecolor": "white"}
            shown = env_steps <= min([*env_steps[env_steps >= end], 2 * end])
            if shown.any() and source not in drawn:
                axes.plot(env_steps[shown] / scale, returns[shown], **style, linewidth=1, label=source)
                drawn.add(source)
    axes.set(
        xlabel=x_label, ylabel=f"mean return of {'recent' if outcome.draws_recent else outcome.plan.window} episodes"
    )
