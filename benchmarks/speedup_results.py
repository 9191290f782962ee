"""Tables and pictures of the runs of speedup.py."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.figures.drawing import FAINT, LINES, SERIES, figure_style

Results = dict[str, dict[str, list[dict[str, Any]]]]
"""Records of the seeds, by problem and shape."""

ONE_RANK = "1x16"
SAME_SIMULATORS = {"4x4": ONE_RANK, "16x1": ONE_RANK, "64x1": "1x64"}
"""Shapes, and the single rank with as many simulators."""
MORE_SIMULATORS = ("4x16", "16x16")
GOAL_SHARE = 0.9


def read_results(folder: Path) -> Results:
    """Read the JSON files of a folder."""
    results: Results = defaultdict(lambda: defaultdict(list))
    for path in sorted(folder.glob("*.json")):
        record = json.loads(path.read_text())
        results[record["problem"]][record["shape"]].append(record)
    return results


def mean_curve(records: list[dict[str, Any]], key: str) -> Any:
    """Return the mean over seeds at each checkpoint: random play, the kept ones that all seeds have, and the last."""
    num_kept = min(len(record[key]) for record in records) - 1
    return np.mean([[*record[key][:num_kept], record[key][-1]] for record in records], axis=0)


def goal_of(records: list[dict[str, Any]]) -> float:
    """Return the return at nine tenths of the way from random play to the last policy."""
    first, *_, last = mean_curve(records, "returns")
    return float(first + GOAL_SHARE * (last - first))


def cost_of(records: list[dict[str, Any]], key: str, goal: float) -> float:
    """Return `steps_each` or `cpu_s` at which the mean curve first reaches a return; NaN if it never does."""
    returns, costs = mean_curve(records, "returns"), mean_curve(records, key)
    k = int(np.argmax(returns >= goal))
    return float(np.interp(goal, returns[k - 1 : k + 1], costs[k - 1 : k + 1])) if k else np.nan


def final_return(records: list[dict[str, Any]]) -> str:
    """Return the mean return of the last policies, and its standard error."""
    finals = np.array([record["returns"][-1] for record in records])
    digits = int(np.abs(finals).max() < 20)
    error = f" ± {finals.std(ddof=1) / np.sqrt(len(finals)):.{digits}f}" if len(finals) > 1 else ""
    return f"{finals.mean():,.{digits}f}{error}"


def print_tables(results: Results) -> None:
    """Print two Markdown tables: the same simulators on more ranks, and more ranks of 16 simulators."""
    print("| problem | ranks x simulators | seeds | return | return of one rank | share of one rank's gain |")
    print("|---|---|---|---|---|---|")
    for problem, shapes in results.items():
        for shape, single in SAME_SIMULATORS.items():
            if shape in shapes and single in shapes:
                (random, *_, last), own = (mean_curve(shapes[each], "returns") for each in (single, shape))
                returns = f"{len(shapes[shape])} | {final_return(shapes[shape])} | {final_return(shapes[single])}"
                print(f"| {problem} | {_label(shape)} | {returns} | {(own[-1] - random) / (last - random):.2f} |")
    print("\n| problem | return to reach | ranks x simulators | seeds | times fewer steps | times fewer CPU seconds |")
    print("|---|---|---|---|---|---|")
    for problem, shapes in results.items():
        for shape in MORE_SIMULATORS:
            if shape in shapes and ONE_RANK in shapes:
                goal = goal_of(shapes[ONE_RANK])
                ratios = [
                    cost_of(shapes[ONE_RANK], key, goal) / cost_of(shapes[shape], key, goal)
                    for key in ("steps_each", "cpu_s")
                ]
                cells = " | ".join("not reached" if np.isnan(ratio) else f"{ratio:.1f}" for ratio in ratios)
                row = f"| {problem} | {goal:,.{int(abs(goal) < 20)}f} | {_label(shape)} | {len(shapes[shape])} |"
                print(f"{row} {cells} |")


def draw(results: Results, path: Path) -> None:
    """Draw the mean returns of each problem against steps of a simulator, and against CPU seconds of a rank."""
    from matplotlib.figure import Figure

    with figure_style():
        figure = Figure(figsize=(2.8 * len(results), 5.6), layout="constrained")
        panels = figure.subplots(2, len(results), squeeze=False, sharey="col")
        for column, (problem, shapes) in zip(panels.T, results.items(), strict=True):
            column[0].set_title(problem)
            labels = {"steps_each": "steps of each simulator", "cpu_s": "CPU seconds a rank"}
            for panel, (key, label) in zip(column, labels.items(), strict=True):
                for shape, color in zip((ONE_RANK, *MORE_SIMULATORS, "4x4", "16x1"), SERIES, strict=True):
                    if shape in shapes and (key == "steps_each" or shape not in SAME_SIMULATORS):
                        curve = (mean_curve(shapes[shape], each) for each in (key, "returns"))
                        panel.plot(*curve, "--" if shape in SAME_SIMULATORS else "-", color=color, label=_label(shape))
                if ONE_RANK in shapes:
                    panel.axhline(goal_of(shapes[ONE_RANK]), color=FAINT, linewidth=0.8, linestyle=":")
                panel.set_xlabel(label)
        figure.supylabel("mean return of fresh episodes")
        lines = panels[0, 0].get_legend_handles_labels()
        figure.legend(*lines, loc="outside upper center", ncols=5, title="ranks x simulators of each")
        figure.savefig(path, dpi=110)


def draw_times(results: Results, path: Path) -> None:
    """Draw the time to one rank's return against the number of ranks, in CPU seconds and in steps of a simulator."""
    from matplotlib.figure import Figure

    titles = {"cpu_s": "CPU seconds of each rank", "steps_each": "steps of each simulator"}
    with figure_style(**{"axes.prop_cycle": LINES}):
        figure = Figure(figsize=(8.6, 3.3), layout="constrained")
        for panel, (key, title) in zip(figure.subplots(1, 2), titles.items(), strict=True):
            for problem, shapes in results.items():
                if ONE_RANK in shapes:
                    trained = [shape for shape in (ONE_RANK, *MORE_SIMULATORS) if shape in shapes]
                    costs = [cost_of(shapes[shape], key, goal_of(shapes[ONE_RANK])) for shape in trained]
                    panel.plot([int(shape.partition("x")[0]) for shape in trained], costs, "o-", label=problem)
            panel.set(xscale="log", xlabel="ranks, of 16 simulators each", title=title)
            panel.set_xticks([1, 4, 16], ["1", "4", "16"])
            panel.set_ylim(bottom=0)
            panel.minorticks_off()
        figure.suptitle("Time to the same return")
        figure.legend(*panel.get_legend_handles_labels(), loc="outside right center")
        figure.savefig(path, dpi=110)


def _label(shape: str) -> str:
    return shape.replace("x", " x ")
