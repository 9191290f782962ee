"""Learning curves of several jobs."""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import cycle
from textwrap import fill
from typing import Any

import numpy as np
from matplotlib.axes import Axes

from galampi.analysis.confidence_intervals import over_runs
from galampi.analysis.curves import Along, Curve, sent_bytes
from galampi.analysis.figures import drawing
from galampi.analysis.figures.drawing import FAINT, INK, MAX_DRAWN_RUNS, SERIES, Figure
from galampi.analysis.mean_returns import first_length, learning_curve, task_curves, worst_task
from galampi.analysis.steps_and_times import Floats, bin_means
from galampi.analysis.summary import JobReport, RunReport
from galampi.analysis.text_format import printable
from galampi.errors import shorten
from galampi.job.atari_protocol import describe_score
from galampi.results.evaluation import Scores

_Lines = Mapping[RunReport, tuple[Floats, Floats]]
_MAX_DOTS = 1500
_BASELINE_DASHES = (5, 2), (1, 1.5), (6, 2, 1, 2), (10, 3)
_MAX_NUMBER_FIGURES = 12
_EARLY_BINS = 40
"""Points that an estimate from rewards would have over a whole figure. A shorter gap than one of them stays empty."""
_EARLY_STYLE: dict[str, Any] = {"linestyle": (0, (1, 1)), "linewidth": 1.4}

_FRAME_SKIP = 4
"""Emulator frames per env step of the published runs; none has sticky actions."""
PUBLISHED_STEPS = np.array([1e6, 2e6, 3e6, 4e6, 5e6, 6e6, 8e6, 10e6])
PUBLISHED_RETURNS = {
    "ALE/Pong-v5": (-20.1, -16.3, -1.0, 10.4, 14.4, 16.5, 18.0, 18.5),
    "ALE/Breakout-v5": (2.9, 18.9, 50, 81.5, 114, 144, 222, 275),
    "ALE/Qbert-v5": (353, 633, 1053, 2029, 2961, 3420, 4214, 4471),
    "ALE/SpaceInvaders-v5": (210, 256, 399, 518, 595, 629, 676, 688),
    "ALE/Seaquest-v5": (595, 730, 790, 1064, 1467, 1620, 1716, 1741),
    "ALE/BeamRider-v5": (428, 684, 975, 1218, 1563, 1723, 2236, 2477),
}
"""Mean returns of A2C in OpenAI baselines, read off its published curves, after `PUBLISHED_STEPS`."""


def learning_figures(jobs: Sequence[JobReport]) -> list[Figure]:
    """Return the figures that compare all jobs, as far as their runs have the numbers."""
    figures = (
        return_figure("return-steps", jobs, "env_steps") or _reward_figure(jobs),
        _evaluation_figure(jobs),
        *_task_figures(jobs),
        return_figure("return-time", jobs, "time_s"),
        bytes_figure(jobs),
        *number_figures(jobs),
    )
    return [figure for figure in figures if figure is not None]


def return_figure(name: str, jobs: Sequence[JobReport], along: Along) -> Figure | None:
    """Return the figure of returns against env steps or job time; None if too few episodes have ended."""
    curves = {job: curve for job in jobs if np.isfinite((curve := job.curve(along)).iqm).any()}
    if not curves:
        return None
    several = any(len(job.runs) > 1 for job in curves)
    end = max(float(curve.at[-1]) for curve in curves.values())
    early = {job: _early_curve(job, curve, along, end) for job, curve in curves.items()}
    of_runs = [run.baseline_returns for run in _runs(jobs)]
    baselines = {key: np.mean([each[key] for each in of_runs if key in each]) for own in of_runs for key in own}
    published, note = _published_curve(jobs, end) if along == "env_steps" else (None, "")
    axis = "job time" if along == "time_s" else "env steps of all ranks"
    scale, x_label = drawing.time_axis(end) if along == "time_s" else drawing.steps_axis(end)

    def draw(axes: Axes) -> None:
        if published is not None:
            # Up to the edge of the figure, but not beyond the published points.
            x = np.append(PUBLISHED_STEPS[end > PUBLISHED_STEPS], min(end, PUBLISHED_STEPS[-1]))
            y = np.interp(x, PUBLISHED_STEPS, published)
            axes.plot(x / scale, y, color=FAINT, linestyle=(0, (4, 2)), linewidth=1.4, label="published A2C")
        is_alone = len(curves) == 1  # The legend then explains the kinds of lines, and otherwise names the jobs.
        for (job, curve), style in zip(curves.items(), drawing.LINES(), strict=False):
            label = "mean over the tasks" if job.runs[0].run.task_names else "mean of recent episodes"
            label = "interquartile mean" if several else label
            axes.plot(curve.at / scale, curve.iqm, label=label if is_alone else _legend(job), **style)
            if len((points := early[job])[0]):
                entry = "estimate from rewards" if is_alone else None
                axes.plot(points[0] / scale, points[1], color=style["color"], label=entry, **_EARLY_STYLE)
            if len(job.runs) > MAX_DRAWN_RUNS:
                drawing.draw_band(axes, curve.at / scale, curve.low, curve.high, style["color"])
            elif len(job.runs) > 1:
                for run in job.runs:
                    y = learning_curve(run.episodes, along, curve.at)
                    axes.plot(curve.at / scale, y, alpha=0.4, linewidth=0.8, **style)
            elif is_alone and not job.runs[0].run.task_names:
                episodes = job.runs[0].episodes
                step = len(episodes.returns) // _MAX_DOTS + 1
                x, y = getattr(episodes, along)[::step] / scale, episodes.returns[::step]
                # A few dots must be visible, and many must not hide the line.
                alpha = float(np.clip(12 / np.sqrt(max(1, len(x))), 0.12, 0.6))
                axes.plot(x, y, ".", color=SERIES[0], alpha=alpha, markersize=4, mew=0, label="one episode", zorder=1)
        for (key, value), dashes in zip(baselines.items(), cycle(_BASELINE_DASHES), strict=False):
            axes.axhline(
                float(value), color=INK, linestyle=(0, dashes), linewidth=1.1, label=shorten(printable(key), 60)
            )
        axes.set_xlim(0, end / scale)
        drawing.cut_wide_bands(axes)

    intervals = (
        "Lines: interquartile mean over the runs (seeds) of a job (plain mean below four runs); thin lines: "
        "the runs of a job that has up to four; bands: 95 % t interval over more runs. A line "
        "ends where the shortest run of its job does."
    )
    if any(len(x) for x, _ in early.values()):
        note += (
            " Dotted, before the first episodes end: the mean reward of an env step times their length. It misses "
            "rewards that come only at the end."
        )
    caption = (
        f"Episodic return ({describe_scores(jobs)}) against {axis}. For each run, the mean of the recent "
        "episodes of all its ranks: those of the last twentieth of the env steps until then, but at most 100. "
        f"{'With tasks: the mean over the means of the tasks. ' * any(job.runs[0].run.task_names for job in jobs)}"
        f"{intervals if several else 'One run of each job: no intervals.'}{note}"
        f"{' Level lines: the baselines of evaluations.' * bool(baselines)}"
    )
    return Figure(name, f"Return against {axis}", caption, x_label, "episodic return", draw)


def _task_figures(jobs: Sequence[JobReport]) -> Iterator[Figure]:
    """Yield for each job with tasks a figure of their returns, and one of their evaluations during training."""
    for number, job in enumerate(jobs, 1):
        first, owner = job.runs[0], f": {job.short_label}" * (len(jobs) > 1)
        if first.run.task_names:
            at = np.linspace(0, min(run.env_steps for run in job.runs), 201)[1:]
            of_runs = [task_curves(run.episodes, "env_steps", at) for run in job.runs]
            curves: dict[str, Any] = {
                name: over_runs(np.stack([own[name] for own in of_runs]))[0] for name in of_runs[0]
            }
            caption = "Mean return of each task's recent training episodes; over several runs the interquartile mean."
            yield _task_figure(f"tasks{number}", f"Return by task{owner}", caption, at, Scores(np.nan, curves))
        if (scores := Scores.from_columns(rows := first.evaluation_curve, first.run.task_names)).columns:
            caption = f"Mean return of the evaluations in each task, with seed {first.job.seed}. Dashed: held out."
            title = f"Evaluations by task{owner}"
            yield _task_figure(f"tasks{number}-evaluations", title, caption, rows["job_env_steps"], scores)


def _task_figure(name: str, title: str, caption: str, at: Floats, curves: Any) -> Figure:
    """Return a figure of `Scores` that hold a curve in the place of each number."""
    scale, x_label = drawing.steps_axis(at[-1])
    worst = worst_task({task: values[-1] for task, values in curves.task_returns.items()})

    def draw(axes: Axes) -> None:
        colors = cycle(SERIES)
        for task, values in curves.task_returns.items():
            label = printable(task) + " (worst at the end)" * (task == worst and len(curves.task_returns) > 1)
            axes.plot(at / scale, values, color=next(colors), linewidth=1.2, label=label)
        for task, values in curves.held_out_returns.items():
            label = f"{printable(task)} (held out)"
            axes.plot(at / scale, values, "--", color=next(colors), linewidth=1.2, label=label)
        if len(curves.task_returns) > 1:
            mean = np.mean([*curves.task_returns.values()], axis=0)
            axes.plot(at / scale, mean, color=INK, linewidth=2.2, label="mean over the tasks")
        axes.set_xlim(left=0)

    return Figure(name, title, caption, x_label, "episodic return", draw)


def _early_curve(job: JobReport, curve: Curve, along: Along, end: float) -> tuple[Floats, Floats]:
    """Return points that estimate the return from rewards, up to the first point of a curve; none without a gap."""
    first = int(np.isfinite(curve.iqm).argmax())
    if not (num_bins := int(_EARLY_BINS * curve.at[first] / end)):
        return np.zeros(0), np.zeros(0)
    at = np.concatenate([getattr(run.rewards, along) for run in job.runs])
    returns = np.concatenate([run.rewards.returns * first_length(run.run.all_ranks) for run in job.runs])
    is_early, edges = (at <= curve.at[first]) & np.isfinite(returns), np.linspace(0, curve.at[first], num_bins + 1)
    x, y = (bin_means(edges, at[is_early], values[is_early]) for values in (at, returns))
    return x[np.isfinite(y)], y[np.isfinite(y)]


def _legend(job: JobReport) -> str:
    return fill(job.short_label, drawing.LEGEND_CHARACTERS)


def _draw_runs(jobs: Sequence[JobReport], lines: _Lines, scale: float, axes: Axes, marker: str = "") -> None:
    """Draw a line for each run that has one, in the style of its job."""
    for job, style in zip(jobs, drawing.LINES(), strict=False):
        for k, (x, y) in enumerate(lines[run] for run in job.runs if run in lines):
            label = _legend(job) if len(jobs) > 1 and not k else None
            drawing.plot_known(axes, x / scale, y, label=label, linewidth=1.2, marker=marker, **style)


def _runs(jobs: Sequence[JobReport]) -> list[RunReport]:
    return [run for job in jobs for run in job.runs]


def _reward_figure(jobs: Sequence[JobReport]) -> Figure | None:
    edges = np.linspace(0, max(run.env_steps for run in _runs(jobs)), 151)
    lines = {run: (edges[1:], bin_means(edges, run.rewards.env_steps, run.rewards.returns)) for run in _runs(jobs)}
    if not any(np.isfinite(rewards).any() for _, rewards in lines.values()):
        return None
    scale, x_label = drawing.steps_axis(edges[-1])
    caption = "Mean raw reward of an env step, because too few episodes have ended. One line for each run."
    draw = partial(_draw_runs, jobs, lines, scale)
    return Figure("reward", "Reward against env steps", caption, x_label, "mean reward", draw)


def number_figures(jobs: Sequence[JobReport]) -> Iterator[Figure]:
    """Yield a figure for each number of the environment's info that changes, with a line for each run."""
    runs = _runs(jobs)
    names = sorted({name for run in runs for name, episodes in run.numbers.items() if np.ptp(episodes.returns)})
    moments = {run: np.linspace(0, run.env_steps, 201) for run in runs}
    scale, x_label = drawing.steps_axis(max(run.env_steps for run in runs))
    caption = "From the last info of episodes: mean of the recent ones that have it. One line for each run."
    for name in names[:_MAX_NUMBER_FIGURES]:
        known = {run: at for run, at in moments.items() if name in run.numbers}
        lines = {run: (at, learning_curve(run.numbers[name], "env_steps", at)) for run, at in known.items()}
        file, title = f"info-{re.sub('[^A-Za-z0-9]', '-', name)}", printable(name)
        yield Figure(file, title, caption, x_label, title, partial(_draw_runs, jobs, lines, scale))


def bytes_figure(jobs: Sequence[JobReport]) -> Figure | None:
    """Return the figure of returns against bytes, from the first byte on; None if no run has both."""
    lines = {}
    for run in _runs(jobs):
        at_s = np.linspace(0, run.duration_s, 301)
        known = np.flatnonzero(sent := sent_bytes(run.run, at_s))
        if np.isfinite(returns := learning_curve(run.episodes, "time_s", at_s[known])).any():
            lines[run] = sent[known], returns
    if not lines:
        return None
    scale, x_label = drawing.bytes_axis(max(x[-1] for x, _ in lines.values()))

    def draw(axes: Axes) -> None:
        _draw_runs(jobs, lines, scale, axes)
        drawing.make_logarithmic(axes, "x")

    caption = (
        "Mean return of the recent episodes against the bytes that all ranks had sent, on a logarithmic axis. One line "
        "for each run that has sent any. An allreduce counts as much as a ring allreduce sends."
    )
    return Figure("return-bytes", "Return against bytes sent", caption, x_label, "episodic return", draw)


def _evaluation_figure(jobs: Sequence[JobReport]) -> Figure | None:
    curves = {run: run.evaluation_curve for run in _runs(jobs) if len(run.evaluation_curve["time_s"])}
    if not curves:
        return None
    lines = {run: (rows["job_env_steps"], rows["mean_return"]) for run, rows in curves.items()}
    scale, x_label = drawing.steps_axis(max(run.env_steps for run in curves))

    def draw(axes: Axes) -> None:
        _draw_runs(jobs, lines, scale, axes, marker=".")
        if len(lines) == 1:
            ((run, (x, y)),) = lines.items()
            deviation = curves[run]["return_std"]
            drawing.draw_band(axes, x / scale, y - deviation, y + deviation, axes.lines[0].get_color())
        if len(jobs) == 1:
            curve = jobs[0].curve("env_steps")
            axes.plot(curve.at / scale, curve.iqm, color=FAINT, linewidth=1.1, label="training", zorder=1)

    caption = "Mean return of rank 0's policy in episodes outside training, as the settings `evaluation` define them. "
    caption += "Band: standard deviation of the episodes." if len(lines) == 1 else "One line for each run."
    return Figure("evaluations", "Evaluations during training", caption, x_label, "episodic return", draw)


def describe_scores(jobs: Sequence[JobReport]) -> str:
    """Return what the returns of some jobs are."""
    return " or ".join(dict.fromkeys(describe_score(job.runs[0].job.environment) for job in jobs))


def _published_curve(jobs: Sequence[JobReport], end: float) -> tuple[Sequence[float] | None, str]:
    """Return the published returns of the game that all jobs play, and a note for the caption."""
    environments = [task for job in jobs for task in job.runs[0].job.environment.each_task]
    returns = PUBLISHED_RETURNS.get(environments[0].id.rpartition(":")[2])
    is_one_game = {(each.id, each.frame_skip) for each in environments} == {(environments[0].id, _FRAME_SKIP)}
    if returns is None or not is_one_game or end < PUBLISHED_STEPS[0]:
        return None, ""
    probabilities = sorted({each.repeat_action_probability for each in environments})
    words = " or ".join(f"{each:g}" for each in probabilities)
    difference = f" Unlike there, actions are sticky with probability {words}." if any(probabilities) else ""
    source = "OpenAI baselines A2C, 16 simulators, mean of 6 runs, read off its published curves"
    return returns, f" Dashed, published: {source}.{difference}"
