"""Draws the records of `controllers.py`: python benchmarks/controllers_picture.py FILE.png."""

import sys
from typing import Any

import numpy as np
import target_plants
from controller_records import LABELS, Record, gain, judge, read_records
from controllers import PLANTS, TUNED_ON
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from galampi.analysis.figures.drawing import FAINT, INK, PAPER, SERIES, figure_style


def draw(axes: Axes, plants: list[str], records: list[Record], limits: tuple[float, float]) -> None:
    """Draw a dot for each run. One beyond the limits becomes an arrow with its value."""
    for k, (learner, color) in enumerate(zip(LABELS, SERIES, strict=False)):
        for place, plant in enumerate(plants):
            rows = [row for row in records if (row["plant"], row["learner"]) == (plant, learner)]
            y, beyond = place + 0.25 * (k - 1), [value for value in map(gain, rows) if value != np.clip(value, *limits)]
            for row in rows:
                x = np.clip(value := gain(row), *limits)
                marker, face = "o" if x == value else "<>"[value > 0], PAPER if judge(row) == "not shown" else color
                axes.plot(x, y, marker, color=color, markerfacecolor=face, markersize=5)
            if beyond:
                side, text = int(beyond[0] > 0), ", ".join(f"{value:.1f}" for value in beyond)
                place_of_text: dict[str, Any] = {
                    "xytext": (6 - 12 * side, 0),
                    "textcoords": "offset points",
                    "va": "center",
                }
                axes.annotate(
                    text, (limits[side], y), ha=("left", "right")[side], fontsize=7, color=color, **place_of_text
                )
    axes.axvline(0, color=INK, linewidth=1)
    axes.set_yticks(range(len(plants)), [f"{plant}{' *' * (plant in TUNED_ON)}" for plant in plants])
    axes.set_yticks(np.arange(len(plants) + 1) - 0.5, minor=True)
    axes.grid(visible=False, axis="y")
    axes.grid(which="minor", axis="y")
    axes.tick_params(axis="y", which="both", length=0)
    axes.set(ylim=(len(plants) - 0.5, -0.5), xlim=1.04 * np.array(limits))


if __name__ == "__main__":
    records, others = read_records(), [plant for plant in PLANTS if plant not in target_plants.NAMES]
    with figure_style():
        figure = Figure(figsize=(7.2, 7.6), layout="constrained")
        upper, lower = figure.subplots(2, height_ratios=(len(target_plants.NAMES), len(others)))
        draw(upper, [*target_plants.NAMES], records, (-2, 3))
        upper.axvline(1, color=FAINT, linewidth=1, linestyle=(0, (2, 2)))
        upper.set_xlabel("share of the gap from the PID (0) to the MPC (1)")
        draw(lower, others, records, (-30, 45))
        lower.set_xlabel("gain over the controller, in % of its return")
        for (learner, label), color in zip(LABELS.items(), SERIES, strict=False):
            if any(row["learner"] == learner for row in records):
                upper.plot([], [], "o", color=color, markersize=5, label=label)
        figure.legend(loc="outside upper center", ncols=3)
        figure.savefig(sys.argv[1], dpi=130, metadata={"Software": None})
