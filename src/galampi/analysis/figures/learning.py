"""Learning curves of several jobs."""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import cycle
from textwrap import fill
from typing import Any

import numpy as np
from matplotlib.axes import Axes

from galampi.analysis.curves import Along, Curve
from galampi.analysis.figures import drawing
from galampi.analysis.figures.baselines import baseline_returns, draw_baselines
from galampi.analysis.figures.drawing import BAND_ALPHA, FAINT, LEGEND_CHARACTERS, SERIES, Figure, cut_wide_bands
from galampi.analysis.mean_returns import first_length, learning_curve, task_curves, worst_task
from galampi.analysis.statistics import Floats, bin_means, over_runs
from galampi.analysis.summary import JobReport
from galampi.analysis.text_format import printable
from galampi.job import Job, setting_to_toml
from galampi.job.atari_protocol import describe_score
from galampi.results.evaluation import Scores

_MAX_DOTS = 1500
MAX_DRAWN_RUNS = 4
"""Number of runs up to which each gets a line. The interval of so few would fill the figure."""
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


def return_figure(name: str, jobs: Sequence[JobReport], along: Along) -> Figure | None:
    """Return the figure of returns against env steps or job time; None if too few episodes have ended."""
    curves = {job: curve for job in jobs if np.isfinite((curve := job.curve(along)).iqm).any()}
    if not curves:
        return None
    several = any(len(job.runs) > 1 for job in curves)
    end = max(float(curve.at[-1]) for curve in curves.values())
    early = {job: _early_curve(job, curve, along, end) for job, curve in curves.items()}
    published, note, baselines = None, "", baseline_returns(jobs)
    if along == "time_s":
        axis, (scale, x_label) = "job time", drawing.time_axis(end)
    else:
        axis, (scale, x_label) = "env steps of all ranks", drawing.steps_axis(end)
        published, note = _published_curve(jobs, end)

    def draw(axes: Axes) -> None:
        if published is not None:
            # Up to the edge of the figure, but not beyond the published points.
            x = np.append(PUBLISHED_STEPS[end > PUBLISHED_STEPS], min(end, PUBLISHED_STEPS[-1]))
            y = np.interp(x, PUBLISHED_STEPS, published)
            axes.plot(x / scale, y, color=FAINT, linestyle=(0, (4, 2)), linewidth=1.4, label="published A2C")
        axes.set_prop_cycle(drawing.LINES)
        for job, curve in curves.items():
            label = "interquartile mean" if several else "mean of recent episodes"
            label = "mean over the tasks" if job.runs[0].run.task_names and not several else label
            (line,) = axes.plot(curve.at / scale, curve.iqm, label=label if len(curves) == 1 else _legend(job))
            if len((points := early[job])[0]):
                label = "estimate from rewards" if len(curves) == 1 else "_"
                axes.plot(points[0] / scale, points[1], color=line.get_color(), label=label, **_EARLY_STYLE)
            style: dict[str, Any] = {
                "color": line.get_color(),
                "linestyle": line.get_linestyle(),
                "alpha": 0.4,
                "linewidth": 0.8,
            }
            if len(job.runs) > MAX_DRAWN_RUNS:
                band = axes.fill_between(
                    curve.at / scale, curve.low, curve.high, color=line.get_color(), alpha=BAND_ALPHA, linewidth=0
                )
                band.set_label("95 % interval" if len(curves) == 1 else "_")
            elif len(job.runs) > 1:
                for run in job.runs:
                    label = "one run" if len(curves) == 1 and run is job.runs[0] else "_"
                    axes.plot(curve.at / scale, learning_curve(run.episodes, along, curve.at), label=label, **style)
            elif len(curves) == 1 and not job.runs[0].run.task_names:
                episodes = job.runs[0].episodes
                step = len(episodes.returns) // _MAX_DOTS + 1
                x, y = getattr(episodes, along)[::step] / scale, episodes.returns[::step]
                # A few dots must be visible, and many must not hide the line.
                alpha = float(np.clip(12 / np.sqrt(max(1, len(x))), 0.12, 0.6))
                axes.plot(x, y, ".", color=SERIES[0], alpha=alpha, markersize=4, mew=0, label="one episode", zorder=1)
        draw_baselines(axes, baselines)
        axes.set_xlim(0, end / scale)
        cut_wide_bands(axes)

    intervals = (
        "Lines: interquartile mean over the runs (seeds) of a job (plain mean below four runs); thin lines: "
        "the runs of a job that has up to four; bands: 95 % t interval over more runs. A line "
        "ends where the shortest run of its job does."
    )
    if has_estimates := any(len(x) for x, _ in early.values()):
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
    has_names = len(curves) > 1 or bool(baselines) or has_estimates
    return Figure(name, f"Return against {axis}", caption, x_label, "episodic return", draw, has_names=has_names)


def task_figures(jobs: Sequence[JobReport]) -> Iterator[Figure]:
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
            axes.plot(
                at / scale, values, "--", color=next(colors), linewidth=1.2, label=f"{printable(task)} (held out)"
            )
        if len(curves.task_returns) > 1:
            mean = np.mean([*curves.task_returns.values()], axis=0)
            axes.plot(at / scale, mean, color=drawing.INK, linewidth=2.2, label="mean over the tasks")
        axes.set_xlim(left=0)

    return Figure(name, title, caption, x_label, "episodic return", draw, has_names=True)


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


def reward_figure(jobs: Sequence[JobReport]) -> Figure | None:
    """Return the figure of the mean reward against env steps, with a line for each run; None if no run has it."""
    edges = np.linspace(0, max(run.env_steps for job in jobs for run in job.runs), 151)
    scale, x_label = drawing.steps_axis(edges[-1])
    means = {run: bin_means(edges, run.rewards.env_steps, run.rewards.returns) for job in jobs for run in job.runs}
    if not np.isfinite([*means.values()]).any():
        return None

    def draw(axes: Axes) -> None:
        for job, style in zip(jobs, drawing.LINES(), strict=False):
            for k, run in enumerate(job.runs):
                label = _legend(job) if len(jobs) > 1 and not k else "_"
                drawing.plot_known(axes, edges[1:] / scale, means[run], label=label, **style)
        axes.set_xlim(left=0)

    caption = "Mean raw reward of an env step, because too few episodes have ended. One line for each run."
    return Figure("reward", "Reward against env steps", caption, x_label, "mean reward", draw, has_names=len(jobs) > 1)


def _legend(job: JobReport) -> str:
    return fill(job.short_label, LEGEND_CHARACTERS)


def number_figures(jobs: Sequence[JobReport]) -> Iterator[Figure]:
    """Yield a figure for each number of the environment's info that changes, with a line for each run."""
    found = (each for job in jobs for run in job.runs for each in run.numbers.items())
    names = sorted({name for name, episodes in found if np.ptp(episodes.returns)})
    scale, x_label = drawing.steps_axis(max(run.env_steps for job in jobs for run in job.runs))

    def draw(name: str, axes: Axes) -> None:
        for job, style in zip(jobs, drawing.LINES(), strict=False):
            for k, run in enumerate(run for run in job.runs if name in run.numbers):
                at = np.linspace(0, run.env_steps, 201)
                label = _legend(job) if len(jobs) > 1 and not k else "_"
                values = learning_curve(run.numbers[name], "env_steps", at)
                axes.plot(at / scale, values, label=label, linewidth=1.2, **style)
        axes.set_xlim(left=0)

    caption = "From the last info of episodes: mean of the recent ones that have it. One line for each run."
    for name in names[:_MAX_NUMBER_FIGURES]:
        file, title = f"info-{re.sub('[^A-Za-z0-9]', '-', name)}", printable(name)
        yield Figure(file, title, caption, x_label, title, partial(draw, name), has_names=len(jobs) > 1)


def evaluation_figure(jobs: Sequence[JobReport]) -> Figure | None:
    """Return the figure of the evaluations during training, with a line for each run; None if there are none."""
    evaluated = {job: runs for job in jobs if (runs := [r for r in job.runs if len(r.evaluation_curve["time_s"])])}
    if not evaluated:
        return None
    runs = [run for of_job in evaluated.values() for run in of_job]
    end = max(run.env_steps for run in runs)
    scale, x_label = drawing.steps_axis(end)

    def draw(axes: Axes) -> None:
        for (job, of_job), style in zip(evaluated.items(), drawing.LINES(), strict=False):
            for run in of_job:
                x, y = run.evaluation_curve["job_env_steps"] / scale, run.evaluation_curve["mean_return"]
                label = _legend(job) if len(jobs) > 1 else "evaluation"
                axes.plot(x, y, marker=".", label=label if run is of_job[0] else "_", **style)
        if len(runs) == 1:
            deviation = runs[0].evaluation_curve["return_std"]
            axes.fill_between(x, y - deviation, y + deviation, color=style["color"], alpha=BAND_ALPHA, linewidth=0)
        if len(jobs) == 1:
            curve = jobs[0].curve("env_steps")
            axes.plot(curve.at / scale, curve.iqm, color=FAINT, linewidth=1.1, label="training", zorder=1)
            x, y = _early_curve(jobs[0], curve, "env_steps", end)
            axes.plot(x / scale, y, color=FAINT, zorder=1, **_EARLY_STYLE)
        axes.set_xlim(0, 1.02 * end / scale)

    settings = "; ".join(dict.fromkeys(_describe_evaluations(run.hide.settings(run.job)) for run in runs))
    lines = "Band: standard deviation of the episodes." if len(runs) == 1 else "One line for each run."
    caption = f"Mean return of rank 0's policy in episodes outside training ({settings}). {lines}"
    title = "Evaluations during training"
    return Figure("evaluations", title, caption, x_label, "episodic return", draw, has_names=len(jobs) > 1)


def _describe_evaluations(job: Job) -> str:
    settings = job.evaluation
    kwargs = f", kwargs {setting_to_toml('evaluation.kwargs', settings.kwargs)}" if settings.kwargs else ""
    count = f"{settings.num_episodes} {'of each task' if job.environment.tasks else 'each'}"
    return f"{count}, {'stochastic' if settings.actions == 'sample' else 'deterministic'} actions{kwargs}"


def describe_scores(jobs: Sequence[JobReport]) -> str:
    """Return what the returns of some jobs are."""
    environments = (job.runs[0].job.environment for job in jobs)
    texts = (describe_score(each) for each in environments)
    return " or ".join(dict.fromkeys(texts))


def _published_curve(jobs: Sequence[JobReport], end: float) -> tuple[Sequence[float] | None, str]:
    """Return the published returns of the game that all jobs play, and a note for the caption."""
    environments = [task for job in jobs for task in job.runs[0].job.environment.each_task]
    returns = PUBLISHED_RETURNS.get(environments[0].id.rpartition(":")[2])
    if returns is None or {(each.id, each.frame_skip) for each in environments} != {(environments[0].id, _FRAME_SKIP)}:
        return None, ""
    if end < PUBLISHED_STEPS[0]:
        return None, " A published A2C curve of this game begins at 1,000,000 env steps, beyond this figure."
    probabilities = sorted({each.repeat_action_probability for each in environments})
    words = " or ".join(f"{each:g}" for each in probabilities)
    difference = f" Unlike there, actions are sticky with probability {words}." if any(probabilities) else ""
    source = "OpenAI baselines A2C, 16 simulators, mean of 6 runs, read off its published curves"
    return returns, f" Dashed, published: {source}.{difference}"
