"""A policy beside its baselines: their returns as lines, and one episode over time."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import cycle

import numpy as np
from matplotlib.axes import Axes

from galampi.analysis.figures.drawing import INK, LINES, Figure
from galampi.analysis.summary import JobReport
from galampi.analysis.text_format import printable
from galampi.errors import shorten
from galampi.results.evaluation import INFO_PREFIX, Contender

_MAX_FIGURES = 6
"""Limit on the figures of actions, and on those of the info."""
_DASHES = (5, 2), (1, 1.5), (6, 2, 1, 2), (10, 3)


def baseline_returns(jobs: Sequence[JobReport]) -> dict[str, float]:
    """Return the mean return of each baseline over the runs that have evaluated it."""
    runs = [run.baseline_returns for job in jobs for run in job.runs]
    return {name: float(np.mean([each[name] for each in runs if name in each])) for run in runs for name in run}


def draw_baselines(axes: Axes, returns: dict[str, float]) -> None:
    """Draw a level line at the return of each baseline."""
    for (name, value), dashes in zip(returns.items(), cycle(_DASHES), strict=False):
        axes.axhline(value, color=INK, linestyle=(0, dashes), linewidth=1.1, label=shorten(printable(name), 60))


def episode_figures(contenders: Sequence[Contender]) -> Iterator[Figure]:
    """Yield a figure for the reward, each action and each number of the info, in the first episode."""
    shown = [*contenders[:1], *(each for each in contenders if each.is_baseline)]

    def draw(column: str, axes: Axes) -> None:
        for each, style in zip(shown, LINES(), strict=False):
            if (values := each.first_episode.get(column)) is not None:
                style = style | {"label": shorten(printable(each.name), 60), "zorder": 3 - each.is_baseline}  # noqa: PLW2901
                axes.plot(np.arange(1, len(values) + 1), values, linewidth=1.2, **style)

    columns = list(dict.fromkeys(column for each in shown for column in each.first_episode))
    numbers = [column for column in columns if column.startswith(INFO_PREFIX)]
    others = [column for column in columns if column not in numbers]
    caption = "Episode 1 of the newest comparison; all begin with the same seed."
    for k, column in enumerate([*others[: 1 + _MAX_FIGURES], *numbers[:_MAX_FIGURES]], 1):
        label = printable(column.removeprefix(INFO_PREFIX))
        yield Figure(f"episode-{k}", label, caption, "env step", label, partial(draw, column), has_names=True)
