"""Pictures of experiments: the numbers that their claims are about, and learning curves."""

import io
import itertools
import math
import re
import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure as Canvas
from matplotlib.figure import SubFigure

from galampi.analysis.comparison import Estimate, geometric_mean, interquartile_mean
from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.run_record import RecordedRun
from galampi.analysis.experiments.scores import published_curves
from galampi.analysis.figures.bands import cut_wide_bands
from galampi.analysis.figures.drawing import (
    BAND_ALPHA,
    FAINT,
    INK,
    LINES,
    figure_style,
    make_logarithmic,
    steps_axis,
    time_axis,
)
from galampi.analysis.figures.learning import MAX_DRAWN_RUNS
from galampi.analysis.statistics import Floats, over_runs
from galampi.errors import UserError, explain_os_errors
from galampi.lab.experiments.speed import SpeedOutcome
from galampi.lab.experiments.speedup import COSTS, goal_of, mean_curve
from galampi.launch.plans.plan import WITHOUT_THRESHOLD
from galampi.runtime.format_return import plural

_Panel = tuple[str, Callable[[Axes], None]]
"""Title and drawing function of a panel."""
_PANEL_IN = (3.0, 2.1)
_MARGIN_IN = 0.8
"""Height of the legend and the label that the panels of a block share."""
_NUM_COLUMNS = 3
_DISTANCES = ("distance", "sketch")
_MARKERS = {"-": "o", "--": "s", ":": "^"}
"""Marker of an arm's points, by the style of its lines."""
_WORDS = {
    "environment.num_envs": "simulators of each rank",
    "gossip.delay_updates": "delay of messages (updates)",
    "record.sketch_size": "numbers in a sketch",
}
"""Axes of plans in words; others are labelled with their key."""
_Curve = Callable[[RecordedRun], tuple[Floats, Floats]]
_Axis = Callable[[float], tuple[float, str]]
_VIEWS_OF_METHODS: tuple[tuple[_Curve, _Axis, str], ...] = (
    (lambda run: (run.curve_at, run.curve), steps_axis, "return"),
    (lambda run: (run.seconds_at(run.curve_at), run.curve), time_axis, "return"),
    (lambda run: (run.distance_at_s, run.relative_distances), time_axis, "distance between ranks, %"),
)
"""For each panel of a group of methods: x and y of a run, unit and label of x, and label of y."""


def save_picture(outcomes: Mapping[Path, ExperimentOutcome | SpeedOutcome], path: Path) -> None:
    """Draw one experiment with its learning curves, or the curves or numbers of several, as a PNG.

    Args:
        outcomes: The outcomes by the experiments' folders.
        path: The file.

    Raises:
        UserError: The file cannot be written, or its name does not end with .png.
    """
    if path.suffix.lower() != ".png":
        raise UserError(f"{path}: must end with .png")
    with figure_style():
        blocks = _blocks_of_panels(outcomes)
        heights_in = [_MARGIN_IN + _PANEL_IN[1] * _num_rows(panels) for panels in blocks]
        canvas = Canvas(figsize=(_NUM_COLUMNS * _PANEL_IN[0], sum(heights_in)), layout="constrained")
        places = canvas.add_gridspec(len(blocks), height_ratios=heights_in, hspace=0.04)
        for row, panels in enumerate(blocks):
            _draw_block(canvas.add_subfigure(places[row]), panels)
        picture = io.BytesIO()
        canvas.savefig(picture, format="png", dpi=160, metadata={"Software": None})
    with explain_os_errors(path):
        path.write_bytes(picture.getvalue())


def _blocks_of_panels(outcomes: Mapping[Path, ExperimentOutcome | SpeedOutcome]) -> list[list[_Panel]]:
    """Return the panels in blocks that share a legend. Scores, speedups and methods have blocks of their own."""
    blocks: list[list[_Panel]] = []
    panels: list[_Panel] = []
    for folder, outcome in outcomes.items():
        if isinstance(outcome, ExperimentOutcome) and outcome.plan.statistic in WITHOUT_THRESHOLD:
            blocks.append(_panels_of_groups(outcome))
            continue
        if isinstance(outcome, ExperimentOutcome) and outcome.plan.statistic == "methods":
            blocks.append(_panels_of_methods(outcome))
            continue
        environment = _environment(outcome)
        title = environment + (f"\n{folder.resolve().name}" if len(outcomes) > 1 else "")
        panels.append((title, partial(_draw_numbers, outcome)))
        if isinstance(outcome, ExperimentOutcome):
            curves = [(common, partial(_draw_curves, outcome, arms)) for common, arms in outcome.groups.items()]
            if len(outcomes) == 1:
                panels += curves
            elif (len(curves) <= 2 or not environment) and outcome.plan.statistic not in _DISTANCES:
                panels[-1:] = [(f"{title}\n{common}".strip(), draw_curves) for common, draw_curves in curves]
    return [block for block in (*blocks, panels) if block]


def _num_rows(panels: list[_Panel]) -> int:
    return math.ceil(len(panels) / _NUM_COLUMNS)


def _draw_block(canvas: SubFigure, panels: list[_Panel]) -> None:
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


def _panels_of_groups(outcome: ExperimentOutcome) -> list[_Panel]:
    """Return the title and the drawing function of each group's scores, or of its speedup."""
    draw = _draw_speedup if outcome.plan.statistic == "speedup" else _draw_scores
    return [(title, partial(draw, outcome, arms)) for title, arms in _recorded_groups(outcome)]


def _panels_of_methods(outcome: ExperimentOutcome) -> list[_Panel]:
    """Return a row of panels for each group: returns against env steps and against time, and distances."""
    return [
        ("" if number else title, partial(_draw_runs, outcome, arms, *view))
        for title, arms in _recorded_groups(outcome)
        for number, view in enumerate(_VIEWS_OF_METHODS)
    ]


def _recorded_groups(outcome: ExperimentOutcome) -> Iterator[tuple[str, list[Arm]]]:
    for common, arms in outcome.groups.items():
        if recorded := [arm for arm in arms if arm.runs]:
            yield re.sub(r"\w+ = ", "", _in_words(common)), recorded


def _environment(outcome: ExperimentOutcome | SpeedOutcome) -> str:
    """Return the name of the environment, without module and version; '' if there are several."""
    if isinstance(outcome, SpeedOutcome):
        return "Pong"
    names = {run.job.environment.id for run in outcome.runs}
    return _short_name(names.pop()) if len(names) == 1 else ""


def _short_name(environment_id: str) -> str:
    return re.sub(r"^.*:|^ALE/|-v\d+$", "", environment_id)


def _in_words(text: str) -> str:
    text = re.sub(r"environment\.id = (\S+)", lambda match: _short_name(match[1]), text)
    for key, words in _WORDS.items():
        text = text.replace(key, words)
    return text


def _styles(names: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Return color and line style by name."""
    return dict(zip(dict.fromkeys(names), LINES(), strict=False))


def _styles_of_arms(outcome: ExperimentOutcome) -> dict[str, dict[str, Any]]:
    return _styles(arm.value for arms in outcome.groups.values() for arm in arms)


def _draw_numbers(outcome: ExperimentOutcome | SpeedOutcome, axes: Axes) -> None:
    """Draw the numbers that the claim is about with their intervals, in a row for each condition or group."""
    label, numbers = _numbers(outcome)
    rows = list(dict.fromkeys(row for by_row in numbers.values() for row in by_row))
    styles = _styles(numbers)
    if isinstance(outcome, ExperimentOutcome):
        styles |= _styles_of_arms(outcome)
    for number, (name, by_row) in enumerate(numbers.items()):
        # Offset the points, or their intervals would overlap.
        offset = min(0.2, 0.8 / len(numbers)) * (number - (len(numbers) - 1) / 2)
        places = [rows.index(row) + offset for row in by_row]
        values, low, high = np.array([(each.value, each.low, each.high) for each in by_row.values()]).reshape(-1, 3).T
        ends = np.abs([values - low, high - values])
        color, marker = styles[name]["color"], _MARKERS[styles[name]["linestyle"]]
        axes.errorbar(values, places, xerr=ends, color=color, capsize=3, fmt=marker, markersize=4, label=name)
    axes.set_yticks(range(len(rows)), [textwrap.fill(_in_words(row), 20) for row in rows])
    axes.set_ylim(len(rows) - 0.5, -0.5)
    axes.set_xlabel(textwrap.fill(label, 40))
    if isinstance(outcome, SpeedOutcome):
        axes.axvline(1, color="0.6", linewidth=1, zorder=0)
        axes.set_xlim(left=0)
    elif outcome.plan.statistic in _DISTANCES:
        axes.set_ylabel(_in_words(outcome.plan.compared))
        make_logarithmic(axes, "x")


def _numbers(outcome: ExperimentOutcome | SpeedOutcome) -> tuple[str, dict[str, dict[str, Estimate]]]:
    """Return the numbers that the claim is about: their label, and each by its name and row."""
    numbers: dict[str, dict[str, Estimate]] = defaultdict(dict)
    if isinstance(outcome, SpeedOutcome):
        for method, condition in itertools.product(outcome.plan.methods, outcome.plan.conditions):
            if (ratio := outcome.ratio(condition, method)) is not None:
                numbers[method][condition] = ratio
        return f"env steps per second, divided by those of {outcome.plan.baseline}", numbers
    plan, label = outcome.plan, f"mean return of {outcome.final_episodes}"
    for common, arm in [(common, arm) for common, arms in outcome.groups.items() for arm in arms if arm.runs]:
        if plan.statistic == "distance":
            label = "distance between ranks, %"
            for name in ("distance", "bound"):
                if values := arm.numbers(attrgetter(f"relative_{name}")):
                    numbers[name][f"{arm.value} {common}"] = geometric_mean(np.array(list(values.values())))
        elif plan.statistic == "sketch":
            label = "error of a distance, root mean square, %"
            errors = np.concatenate([run.sketch_errors for run in arm.runs.values()])
            if len(errors):
                numbers["error"][arm.value] = Estimate(float(np.sqrt(np.mean(errors**2))), np.nan, np.nan)
        elif len(outcome.groups) > 1:
            label = f"share of runs with a return >= {plan.threshold:g}"
            numbers[arm.value][common] = arm.successes(plan.threshold)
        elif values := arm.numbers(attrgetter("final_return")):
            numbers[arm.value][""] = interquartile_mean(np.array(list(values.values())))
    return label, numbers


def _draw_curves(outcome: ExperimentOutcome, arms: list[Arm], axes: Axes) -> None:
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


def _draw_runs(outcome: ExperimentOutcome, arms: list[Arm], curve: _Curve, axis: _Axis, label: str, axes: Axes) -> None:
    """Draw the interquartile mean of each arm's curves as far as all reach, with its interval or with each run."""
    curves = {arm.value: [each for run in arm.runs.values() if len((each := curve(run))[0])] for arm in arms}
    scale, x_label = axis(max((x[-1] for each in curves.values() for x, _ in each), default=0.0))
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
    axes.set(xlabel=x_label, ylabel=label)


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


def _draw_speedup(outcome: ExperimentOutcome, arms: list[Arm], axes: Axes) -> None:
    """Draw the mean return of fresh episodes against CPU seconds, and the return to reach."""
    cost = "CPU seconds per rank"
    for arm in arms:
        label = f"{_in_words(outcome.plan.compared)}: {arm.value}"
        axes.plot(mean_curve(arm, COSTS[cost]), mean_curve(arm), **_styles_of_arms(outcome)[arm.value], label=label)
        if arm.value == outcome.plan.baseline:
            axes.axhline(goal_of(arm), color=FAINT, linewidth=0.8, linestyle=":")
    axes.set(xlabel=cost, ylabel="mean return of fresh episodes")
