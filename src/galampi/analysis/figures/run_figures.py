"""Figures of one run: its baselines, forecasts, time, learner, exchange between ranks, and energy."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import numpy as np
from matplotlib.axes import Axes

from galampi.analysis.consensus_bound import Bound
from galampi.analysis.diagnosis import Forecasts, read_forecasts
from galampi.analysis.figures import drawing
from galampi.analysis.figures.drawing import FAINT, INK, PAPER, SERIES, Figure, plot_known
from galampi.analysis.steps_and_times import PHASES, Floats, bin_means, env_steps_per_s, total
from galampi.analysis.summary import ENERGY_SCOPE, Energy, RunReport
from galampi.analysis.text_format import printable
from galampi.errors import shorten
from galampi.results.evaluation import INFO_PREFIX, Contender
from galampi.results.parameter_sketch import ConsensusDistance
from galampi.results.schema import METHOD_PREFIX, TERM_PREFIX

_NUM_BINS = 150
"""Number of equal bins of job time over which values are averaged."""
_MAX_EPISODE_FIGURES = 6
"""Limit on the figures of an episode's actions, and on those of its info."""

_MAX_BARS, _MAX_CURVES, _NUM_SHOWN = 16, 6, 8
"""Limits on the bars and curves of a model's errors, and on the forecasts in a curve."""
_LOG, _FROM_0 = drawing.make_logarithmic, drawing.start_at_zero
_Columns = dict[str, tuple[str, str, Callable[[Axes], object]]]
"""Columns of `/updates` that get a figure each: label with its unit, caption, and a function that sets the y axis."""
_EXCHANGE: _Columns = {
    "weight": (
        "push-sum weight",
        "Push-sum weight w of each rank after the gossip of an update. Weights start at 1. The weights of all ranks "
        "and of the messages under way sum to the number of ranks.",
        _FROM_0,
    ),
    "message_age_s": (
        "message age (s)",
        "Time from sending to averaging a message. The clock starts on all ranks with the barrier at the start of the "
        "job.",
        _FROM_0,
    ),
    "gradient_ratio": (
        "gradient ratio",
        "Estimated norm of the mean gradient of all ranks, relative to the norm of a rank's own gradient: 1 if the "
        "ranks' gradients agree, 1 / \u221an if the gradients of n ranks are independent noise.",
        _FROM_0,
    ),
}
# The first value losses and gradients can be a thousand times the later ones.
_LEARNING: _Columns = {
    "policy_loss": ("policy loss", "Loss of the policy, mean over an update.", lambda axes: None),
    "value_loss": ("value loss", "Squared error of the values or of the critics, mean over an update.", _LOG),
    "entropy": ("entropy (nat)", "Entropy of the policy, mean over a rollout.", _FROM_0),
    "approx_kl": (
        "approximate KL (nat)",
        "KL divergence from the policy that acted to the policy at PPO's optimizer steps, mean over an update.",
        _FROM_0,
    ),
    "clip_fraction": ("clip fraction", "Share of rows whose probability ratio lay beyond PPO's clip range.", _FROM_0),
    "explained_variance": (
        "explained variance",
        "1 - Var(R - V) / Var(R) over a rollout: 1 if values predict returns exactly, 0 if no better than a constant.",
        lambda axes: axes.set_ylim(-1.05, 1.05),
    ),
    "grad_norm": ("gradient norm", "Euclidean norm of the gradient before clipping.", _LOG),
}


def run_figures(report: RunReport) -> Iterator[Figure]:
    """Yield the figures of one run, section by section."""
    edges_s = np.linspace(0, report.duration_s, _NUM_BINS + 1)
    newest = next((each.comparison for each in reversed(report.comparisons.values())), ())
    sections: dict[str, Iterable[Figure]] = {
        "One episode beside the baselines": _episode_figures(newest),
        "Can the model be trusted?": _forecast_figures(read_forecasts(report.run)),
        "Where the time goes": [_phases(report.phase_shares), _speed(report, edges_s)],
        "Health of the learner": _columns(report, _LEARNING, edges_s),
        "Terms of the objective": _columns(report, _terms(report), edges_s),
        "Exchange between ranks": _exchange(report, edges_s),
        "Energy": [_energy(report.energy)] if report.energy.series else [],
    }
    for section, figures in sections.items():
        yield from (figure._replace(section=section) for figure in figures)


def _episode_figures(contenders: Sequence[Contender]) -> Iterator[Figure]:
    """Yield a figure for the reward, each action and each number of the info, in the first episode."""
    shown = [*contenders[:1], *(each for each in contenders if each.is_baseline)]

    def draw(column: str, axes: Axes) -> None:
        for each, style in zip(shown, drawing.LINES(), strict=False):
            if (values := each.first_episode.get(column)) is not None:
                steps, label = np.arange(1, len(values) + 1), shorten(printable(each.name), 60)
                axes.plot(steps, values, linewidth=1.2, label=label, zorder=3 - each.is_baseline, **style)

    columns = list(dict.fromkeys(column for each in shown for column in each.first_episode))
    numbers = [column for column in columns if column.startswith(INFO_PREFIX)]
    others = [column for column in columns if column not in numbers]
    caption = "Episode 1 of the newest comparison; all begin with the same seed."
    for k, column in enumerate([*others[: 1 + _MAX_EPISODE_FIGURES], *numbers[:_MAX_EPISODE_FIGURES]], 1):
        label = printable(column.removeprefix(INFO_PREFIX))
        yield Figure(f"episode-{k}", label, caption, "env step", label, partial(draw, column))


def _forecast_figures(forecasts: Forecasts | None) -> Iterator[Figure]:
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
        draw = partial(_draw_forecasts, forecasts, column)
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


def _draw_forecasts(forecasts: Forecasts, column: int, axes: Axes) -> None:
    start = 0
    for both in zip(
        *(each[-_NUM_SHOWN:, :, column] for each in (forecasts.measured, forecasts.predicted)), strict=True
    ):
        measured, predicted = (each[np.isfinite(both[0])] for each in both)
        x, labels = start + np.arange(len(measured)), (None, None) if start else ("measured", "predicted")
        axes.plot(x, measured, color=INK, linewidth=1.2, label=labels[0])
        axes.plot(x, predicted, color=SERIES[1], marker="o", markevery=[0], markersize=3.5, label=labels[1])
        start = x[-1]


def _terms(report: RunReport) -> _Columns:
    """Return the columns that a learner, or a user's objective or method, has recorded."""
    learner = report.job.learner
    captions = {
        TERM_PREFIX: f"Recorded by {next(iter(learner.modules.values()), learner.title)}, mean over an update.",
        METHOD_PREFIX: f"Recorded by {report.job.gossip.method} after each update.",
    }
    return {
        name: (printable(name.removeprefix(prefix)), printable(caption), lambda axes: None)
        for prefix, caption in captions.items()
        for name in sorted({name for rank in report.run.ranks for name in rank.updates if name.startswith(prefix)})
    }


def _exchange(report: RunReport, edges_s: Floats) -> Iterator[Figure]:
    if not isinstance(report.distance, str):
        yield _distances(report.distance, report.bound, edges_s)
    if report.run.num_ranks > 1 and report.job.gossip.traits.gossips:
        yield from _columns(report, _EXCHANGE, edges_s)
        yield _messages(report, edges_s)


def _columns(report: RunReport, columns: _Columns, edges_s: Floats) -> Iterator[Figure]:
    x, x_label = _bin_centers(edges_s)

    def draw(values: Floats, finish: Callable[[Axes], object], axes: Axes) -> None:
        if len(values) > len(SERIES):
            _draw_ranks(axes, x, values, {"mean of all ranks": np.nanmean(values, axis=0)})
        else:
            for rank, (row, color) in enumerate(zip(values, SERIES, strict=False)):
                plot_known(axes, x, row, color=color, linewidth=1.3, label=f"rank {rank}")
        finish(axes)

    for column, (label, caption, finish) in columns.items():
        values = np.full((report.run.num_ranks, _NUM_BINS), np.nan)
        seen: list[float] = []
        for rank in (each for each in report.run.ranks if column in list(each.updates)):
            rows = rank.updates.read("time_s", column)
            values[rank.rank] = bin_means(edges_s, rows["time_s"], rows[column])
            seen += np.unique(rows[column][np.isfinite(rows[column])])[:2].tolist()
        # A number that never changes gets no figure.
        if len(set(seen)) > 1:
            name = "weights" if column == "weight" else re.sub("[^A-Za-z0-9]", "-", column.removesuffix("_s"))
            title = label[0].upper() + label.partition(" (")[0][1:]
            text = f"{caption} Mean over equal intervals of job time."
            yield Figure(name, title, text, x_label, label, partial(draw, values, finish))


def _draw_ranks(axes: Axes, x: Floats, values: Floats, over_ranks: dict[str, Floats]) -> None:
    """Draw a thin line for each rank, and thicker ones for statistics over all ranks."""
    for rank, row in enumerate(values):
        plot_known(axes, x, row, color=FAINT, alpha=0.35, linewidth=0.9, label=None if rank else "each rank")
    for (label, line), color in zip(over_ranks.items(), SERIES, strict=False):
        plot_known(axes, x, line, color=color, label=label)


def _bin_centers(edges_s: Floats) -> tuple[Floats, str]:
    """Return the centres of bins of job time in the unit of their axis, and its label."""
    scale, x_label = drawing.time_axis(float(edges_s[-1]))
    return (edges_s[1:] + edges_s[:-1]) / 2 / scale, x_label


def _distances(distance: ConsensusDistance, bound: Bound | str, edges_s: Floats) -> Figure:
    """Return the figure of each rank's distance to the mean, with the bound."""
    x, x_label = _bin_centers(edges_s)
    scale = drawing.time_axis(edges_s[-1])[0]
    to_mean = np.stack([bin_means(edges_s, distance.times_s, of_rank) for of_rank in distance.to_mean.T])

    def draw(axes: Axes) -> None:
        _draw_ranks(axes, x, to_mean, {"mean": to_mean.mean(axis=0), "farthest": to_mean.max(axis=0)})
        if isinstance(bound, Bound):
            at = distance.times_s[bound.moments] / scale
            for values, dashes, label in ((bound.values, (4, 2), "bound"), (bound.sharp, (1, 1.2), "sharper bound")):
                axes.plot(at, values, color=INK, linestyle=(0, dashes), linewidth=1.3, label=label)
        drawing.make_logarithmic(axes)

    caption = (
        "Euclidean distance of every rank's parameters to the mean over the ranks."
        f"{' Two ranks are always equally far from their mean.' if len(to_mean) == 2 else ''}"
        f"{'' if distance.to_mean.any() else ' All distances are exactly 0, so the axis is linear.'} "
        f"Estimated from parameter sketches, relative standard error {distance.relative_error:.1%} each. The "
        f"sketches compared lie {1e3 * np.median(distance.apart_s):.3g} ms apart (median). {_describe_bound(bound)}"
    )
    title, y_label = "Distance between ranks", "distance to the mean of all ranks"
    return Figure("distance", title, caption, x_label, y_label, draw)


def _describe_bound(bound: Bound | str) -> str:
    if isinstance(bound, str):
        return f"No bound is drawn: {bound}."
    return (
        "Dashed: Proposition 1 of the GALA paper (arXiv 1906.04585), \u03b1 \u03a3 \u03b2^(k+1-s) \u2016G(s)\u2016, "
        "for the distances of all ranks stacked; k counts the updates of all ranks. Dotted: the same sum with the "
        "remaining part of each step in place of \u03b1 \u03b2^(k+1-s). Both use the shares and delays of the recorded "
        f"exchange. \u03b1 = {bound.alpha:.3g} and \u03b2 = {bound.beta:.3g} are the tightest pair for the "
        f"{len(bound.values)} moments shown."
    )


def _messages(report: RunReport, edges_s: Floats) -> Figure:
    x, x_label = _bin_centers(edges_s)
    rows = [rank.updates.read("time_s", "sent", "received", "skipped") for rank in report.run.all_ranks]

    def draw(axes: Axes) -> None:
        # Nearly all messages are averaged: the line of those sent is wider, so that it remains visible.
        for kind, name, color, width in (
            ("sent", "sent", SERIES[0], 3.0),
            ("received", "averaged", SERIES[4], 1.2),
            ("skipped", "skipped", SERIES[1], 1.2),
        ):
            axes.plot([], [], color=color, linewidth=width, label=f"{name} ({total(report.run, kind):,})")
            for of_rank in rows:
                counts = bin_means(edges_s, of_rank["time_s"], of_rank[kind])
                plot_known(axes, x, counts, color=color, alpha=0.6, linewidth=width)
        axes.set_ylim(bottom=0)

    caption = (
        "Messages of each rank since the start of the job; totals in brackets. A message is skipped while the last one "
        "along the edge is unread, or the sender's weight is at its floor."
    )
    return Figure("messages", "Messages between ranks", caption, x_label, "messages of one rank", draw)


def _phases(shares: Floats) -> Figure:
    """Return the figure of shares [N, 6] of each rank's job time: the five phases and the rest."""
    num_ranks = len(shares)
    colors = {**dict(zip((label for _, label in PHASES), SERIES, strict=True)), "rest": "#a9afb6"}

    def draw(axes: Axes) -> None:
        axes.grid(visible=False, axis="y")
        left = np.zeros(num_ranks)
        for widths, (label, color) in zip(100 * shares.T, colors.items(), strict=True):
            bars = axes.barh(
                np.arange(num_ranks), widths, left=left, color=color, height=0.78, linewidth=0, label=label
            )
            if num_ranks <= 8:
                numbers = [f"{width:.0f}" if width > 7 else "" for width in widths]
                axes.bar_label(bars, numbers, label_type="center", color=PAPER, fontsize=8.5)
            left += widths
        ticks = np.arange(0, num_ranks, max(1, num_ranks // 8))
        axes.set(xlim=(0, 100), ylim=(num_ranks - 0.4, -0.6), yticks=ticks)

    caption = (
        "Share of each rank's job time by phase, summed over its updates: waiting for the simulators, choosing "
        "actions, gradient and optimizer step, sending and averaging messages, writing results and checkpoints. The "
        "rest is time outside these phases; where ranks share a core, it is mostly spent waiting for the core."
    )
    return Figure("phases", "Time by phase", caption, "share of job time (%)", "rank", draw)


def _speed(report: RunReport, edges_s: Floats) -> Figure:
    x, x_label = _bin_centers(edges_s)
    rates = np.stack([env_steps_per_s(rank, edges_s) for rank in report.run.all_ranks])

    def draw(axes: Axes) -> None:
        _draw_ranks(axes, x, rates if len(rates) > 1 else rates[:0], {"all ranks": np.nansum(rates, axis=0)})
        axes.set_ylim(bottom=0)

    caption = "Env steps per second, of each rank and of all together, over equal intervals of job time."
    return Figure("throughput", "Throughput", caption, x_label, "env steps per second", draw)


def _energy(energy: Energy) -> Figure:
    at_s = np.linspace(0, max(time_s[-1] for _, _, time_s, _ in energy.series), _NUM_BINS + 1)
    total_kwh = sum(np.interp(at_s, time_s, kwh, left=0) for _, _, time_s, kwh in energy.series)
    scale, x_label = drawing.time_axis(at_s[-1])

    def draw(axes: Axes) -> None:
        axes.plot(at_s / scale, total_kwh, color=SERIES[0])
        axes.set(xlim=(0, None), ylim=(0, None))

    caption = f"Energy since the start of the job, from hardware counters. {ENERGY_SCOPE}"
    return Figure("energy", "Energy", caption, x_label, "energy (kWh)", draw)
