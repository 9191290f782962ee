"""Pictures of experiments: the numbers that their claims are about, and learning curves."""

import itertools
import math
import re
import textwrap
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure as Canvas
from matplotlib.figure import SubFigure

from galampi.analysis.comparison import Estimate, geometric_mean, interquartile_mean
from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.run_record import RecordedRun
from galampi.analysis.experiments.scores import published_curves
from galampi.analysis.figures.drawing import (
    BAND_ALPHA,
    INK,
    LINES,
    bytes_axis,
    cut_wide_bands,
    figure_style,
    make_logarithmic,
    save_canvas,
    steps_axis,
    time_axis,
)
from galampi.analysis.figures.learning import MAX_DRAWN_RUNS
from galampi.analysis.statistics import Floats, over_runs
from galampi.runtime.format_return import plural

Panel = tuple[str, Callable[[Axes], None]]
"""Title and drawing function of a panel."""
_PANEL_IN = (3.0, 2.1)
_MARGIN_IN = 0.8
"""Height of the legend and the label that the panels of a block share."""
_NUM_COLUMNS = 3
_MARKERS = {"-": "o", "--": "s", ":": "^"}
"""Marker of an arm's points, by the style of its lines."""
_WORDS = {
    "environment.num_envs": "simulators of each rank",
    "gossip.delay_updates": "delay of messages (updates)",
}
"""Axes of plans in words; others are labelled with their key."""


class _View(NamedTuple):
    """A panel with a curve of each run."""

    curve: Callable[[RecordedRun], tuple[Floats, Floats]]  # x and y.
    axis: Callable[[float], tuple[float, str]]  # Unit and label of x, from its largest value.
    label: str  # Label of y.
    is_logarithmic: bool = False  # Whether x is.


_VIEWS_OF_METHODS = (
    _View(lambda run: (run.curve_at, run.curve), steps_axis, "return"),
    _View(lambda run: (run.seconds_at(run.curve_at), run.curve), time_axis, "return"),
    _View(lambda run: (run.distance_at_s, run.relative_distances), time_axis, "distance between ranks, %"),
)
_BYTES = _View(attrgetter("curve_by_bytes"), bytes_axis, "return", is_logarithmic=True)
_WORST_TASK = _View(lambda run: (run.curve_at, run.worst_curve), steps_axis, "return of the worst task")


def save_picture(outcomes: Sequence[ExperimentOutcome], path: Path) -> None:
    """Draw some experiments below one another, as PNG, PDF or SVG."""
    save_panels([_panels(outcome) for outcome in outcomes], path)


def save_panels(blocks: Sequence[list[Panel]], path: Path) -> None:
    """Draw blocks of panels below one another. The panels of a block share a legend."""
    with figure_style():
        heights_in = [_MARGIN_IN + _PANEL_IN[1] * _num_rows(panels) for panels in blocks]
        canvas = Canvas(figsize=(_NUM_COLUMNS * _PANEL_IN[0], sum(heights_in)), layout="constrained")
        places = canvas.add_gridspec(len(blocks), height_ratios=heights_in, hspace=0.04)
        for row, panels in enumerate(blocks):
            _draw_block(canvas.add_subfigure(places[row]), panels)
        save_canvas(canvas, path, dpi=160)


def _panels(outcome: ExperimentOutcome) -> list[Panel]:
    """Return the panels of an experiment: the numbers that its claim is about, and curves of each group of arms."""
    statistic, panels = outcome.plan.statistic, list[Panel]()
    if statistic not in ("score", "methods"):
        names = {_short_name(run.job.environment.id) for run in outcome.runs}
        panels.append((names.pop() if len(names) == 1 else "", partial(_draw_numbers, outcome)))
    for common, of_group in outcome.groups.items():
        if arms := [arm for arm in of_group if arm.runs]:
            title = re.sub(r"\w+ = ", "", _in_words(common))
            draws = [partial(_draw_scores if statistic == "score" else _draw_curves, outcome, arms)]
            if statistic == "methods":
                draws = [partial(_draw_runs, outcome, arms, view) for view in _VIEWS_OF_METHODS]
            if any(len(run.worst_curve) for run in outcome.runs):
                draws.append(partial(_draw_runs, outcome, arms, _WORST_TASK))
            if any(run.total_bytes > 0 for arm in arms for run in arm.runs.values()):
                draws.append(partial(_draw_runs, outcome, arms, _BYTES))
            is_one_row = statistic == "methods" and len(draws) == _NUM_COLUMNS
            panels += [("" if number and is_one_row else title, draw) for number, draw in enumerate(draws)]
    return panels


def _num_rows(panels: list[Panel]) -> int:
    return math.ceil(len(panels) / _NUM_COLUMNS)


def _draw_block(canvas: SubFigure, panels: list[Panel]) -> None:
    """Draw panels in a grid. A legend or the label of an axis that holds for all panels is drawn once."""
    rows = _num_rows(panels)
    grid = [canvas.add_subplot(rows, math.ceil(len(panels) / rows), number + 1) for number in range(len(panels))]
    for axes, (title, draw) in zip(grid, panels, strict=True):
        axes.set_title(_in_words(title.strip()), fontsize=9.5, loc="left", weight="bold")
        draw(axes)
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


def _short_name(environment_id: str) -> str:
    return re.sub(r"^.*:|^ALE/|-v\d+$", "", environment_id)


def _in_words(text: str) -> str:
    text = re.sub(r"environment\.id = (\S+)", lambda match: _short_name(match[1]), text)
    for key, words in _WORDS.items():
        text = text.replace(key, words)
    return text


def _styles_of_arms(outcome: ExperimentOutcome) -> dict[str, dict[str, Any]]:
    """Return color and line style by the value of an arm."""
    values = dict.fromkeys(arm.value for arms in outcome.groups.values() for arm in arms)
    return dict(zip(values, LINES(), strict=False))


def _draw_numbers(outcome: ExperimentOutcome, axes: Axes) -> None:
    """Draw the numbers that the claim is about."""
    plan, label = outcome.plan, f"mean return of {outcome.final_episodes}"
    numbers: dict[str, dict[str, Estimate]] = defaultdict(dict)
    for common, arm in [(common, arm) for common, arms in outcome.groups.items() for arm in arms if arm.runs]:
        if plan.statistic == "distance":
            label = "distance between ranks, %"
            for name in ("distance", "bound"):
                numbers[name][f"{arm.value} {common}"] = arm.estimate(attrgetter(f"relative_{name}"), geometric_mean)
        elif len(outcome.groups) > 1:
            label = f"share of runs with a return >= {plan.threshold:g}"
            numbers[arm.value][common] = arm.successes(plan.threshold)
        else:
            numbers[arm.value][""] = arm.estimate(attrgetter("final_return"), interquartile_mean)
    draw_estimates(numbers, label, _styles_of_arms(outcome), axes)
    if plan.statistic == "distance":
        axes.set_ylabel(_in_words(plan.compared))
        make_logarithmic(axes, "x")


def draw_estimates(
    numbers: Mapping[str, Mapping[str, Estimate]], label: str, styles: Mapping[str, dict[str, Any]], axes: Axes
) -> None:
    """Draw numbers with their intervals, given by their name and row; `styles` has the styles of some names."""
    rows = list(dict.fromkeys(row for by_row in numbers.values() for row in by_row))
    for number, ((name, by_row), default) in enumerate(zip(numbers.items(), LINES(), strict=False)):
        # Offset the points, or their intervals would overlap.
        offset = min(0.2, 0.8 / len(numbers)) * (number - (len(numbers) - 1) / 2)
        places = [rows.index(row) + offset for row in by_row]
        values, low, high = np.array(list(by_row.values())).T
        ends, style = np.abs([values - low, high - values]), styles.get(name, default)
        marker = _MARKERS[style["linestyle"]]
        axes.errorbar(values, places, xerr=ends, color=style["color"], capsize=3, fmt=marker, markersize=4, label=name)
    axes.set_yticks(range(len(rows)), [textwrap.fill(_in_words(row), 20) for row in rows])
    axes.set_ylim(len(rows) - 0.5, -0.5)
    axes.set_xlabel(textwrap.fill(label, 40))


def _draw_curves(outcome: ExperimentOutcome, arms: list[Arm], axes: Axes) -> None:
    """Draw the interquartile mean of each arm's learning curves, with its interval."""
    for arm in arms:
        style, runs = _styles_of_arms(outcome)[arm.value], [run for run in arm.runs.values() if np.isfinite(run.area)]
        if runs:
            scale, x_label = steps_axis(float(runs[0].curve_at[-1]))
            (iqm, low, high), x = over_runs(np.stack([run.curve for run in runs])), runs[0].curve_at / scale
            axes.fill_between(x, low, high, color=style["color"], alpha=BAND_ALPHA, linewidth=0)
            axes.plot(x, iqm, **style, label=f"{arm.value}, {plural(len(runs), 'seed')}")
            axes.set_xlabel(x_label)
    cut_wide_bands(axes)
    axes.set_ylabel("return (band: 95 % interval)")


def _draw_runs(outcome: ExperimentOutcome, arms: list[Arm], view: _View, axes: Axes) -> None:
    """Draw the interquartile mean of each arm's curves as far as all reach, with its interval or with each run."""
    curves = {arm.value: [xy for xy in map(view.curve, arm.runs.values()) if np.isfinite(xy[1]).any()] for arm in arms}
    scale, x_label = view.axis(max((x[-1] for each in curves.values() for x, _ in each), default=0.0))
    for name, own in filter(itemgetter(1), curves.items()):
        style, at = _styles_of_arms(outcome)[name], min((x for x, _ in own), key=itemgetter(-1))
        middle, low, high = over_runs(np.stack([np.interp(at, x, y) for x, y in own]))
        axes.plot(at / scale, middle, **style, label=name)
        if len(own) > MAX_DRAWN_RUNS:
            axes.fill_between(at / scale, low, high, color=style["color"], alpha=BAND_ALPHA, linewidth=0)
        else:
            for x, y in own:
                axes.plot(x / scale, y, **style, linewidth=0.6, alpha=0.45)
    cut_wide_bands(axes)
    axes.set(xlabel=x_label, ylabel=view.label)
    if view.is_logarithmic:
        make_logarithmic(axes, "x")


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
    axes.set(xlabel=x_label, ylabel=f"mean return of {outcome.plan.window} episodes")
