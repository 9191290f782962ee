"""Figures of a model's forecasts."""

from collections.abc import Iterator
from functools import partial

import numpy as np
from matplotlib.axes import Axes

from galampi.analysis.figures.drawing import FAINT, INK, SERIES, Figure
from galampi.analysis.forecasts import Forecasts
from galampi.analysis.text_format import printable

_MAX_BARS, _MAX_CURVES, _NUM_SHOWN = 16, 6, 8


def forecast_figures(forecasts: Forecasts | None) -> Iterator[Figure]:
    """Yield the errors of all values, and the curves of a few, from the smallest error to the largest."""
    if forecasts is None:
        return
    order = np.argsort(forecasts.errors, kind="stable")
    caption = (
        f"Mean absolute error of the last {len(forecasts.measured)} forecasts, each of up to "
        f"{forecasts.measured.shape[1] - 1} env steps, relative to the forecast that nothing changes. The model has "
        "not learnt these steps; it gets their first observation and the whole actions. No model predicts a random "
        "disturbance, so such a value stays near 1."
    )
    draw, x_label = partial(_draw_errors, forecasts, _spread(order, _MAX_BARS)), 'error / error of "nothing changes"'
    yield Figure("forecast-errors", "Errors of the model", caption, x_label, "", draw)
    for column in _spread(order, _MAX_CURVES):
        name = printable(forecasts.names[column])
        caption = (
            "The newest forecasts. Each starts at a dot, from the measured value. Relative error: "
            f"{forecasts.errors[column]:.2f}."
        )
        draw = partial(_draw_curves, forecasts, column)
        yield Figure(f"forecast-{column}", f"Predicted and measured: {name}", caption, "env steps", name, draw)


def _spread(order: np.ndarray, max_count: int) -> np.ndarray:
    """Return evenly spaced entries, with the first and the last."""
    return np.asarray(order[np.linspace(0, len(order) - 1, min(max_count, len(order))).round().astype(int)])


def _draw_errors(forecasts: Forecasts, columns: np.ndarray, axes: Axes) -> None:
    axes.grid(visible=False, axis="y")
    names, errors = [printable(forecasts.names[k])[-30:] for k in columns], forecasts.errors[columns]
    bars = axes.barh(range(len(names)), errors.clip(max=2), tick_label=names, color=SERIES[0], height=0.7)
    axes.bar_label(bars, [f"{each:.2f}" for each in errors], padding=3, fontsize=8.5)
    axes.axvline(1, color=FAINT, linewidth=1, linestyle=(0, (2, 2)))
    axes.set(xlim=(0, 1.15 * np.clip(errors.max(), 1, 2)), ylim=(len(names) - 0.4, -0.6))


def _draw_curves(forecasts: Forecasts, column: int, axes: Axes) -> None:
    start = 0
    for both in zip(
        *(each[-_NUM_SHOWN:, :, column] for each in (forecasts.measured, forecasts.predicted)), strict=True
    ):
        measured, predicted = (each[np.isfinite(both[0])] for each in both)
        x, hidden = start + np.arange(len(measured)), "_" * bool(start)
        axes.plot(x, measured, color=INK, linewidth=1.2, label=f"{hidden}measured")
        axes.plot(x, predicted, color=SERIES[1], marker="o", markevery=[0], markersize=3.5, label=f"{hidden}predicted")
        start = x[-1]
