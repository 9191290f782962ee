"""The return against the bytes that the ranks have sent."""

from collections.abc import Sequence
from textwrap import fill

import numpy as np
from matplotlib.axes import Axes

from galampi.analysis.curves import sent_bytes
from galampi.analysis.figures import drawing
from galampi.analysis.figures.drawing import Figure
from galampi.analysis.mean_returns import learning_curve
from galampi.analysis.statistics import Floats
from galampi.analysis.summary import JobReport, RunReport

_CAPTION = (
    "Mean return of the recent episodes against the bytes that all ranks had sent, on a logarithmic axis. One line for "
    "each run that has sent any. An allreduce counts as much as a ring allreduce sends."
)


def bytes_figure(jobs: Sequence[JobReport]) -> Figure | None:
    """Return the figure of returns against bytes; None if no run has both."""
    curves = {job: [xy for xy in map(_curve, job.runs) if np.isfinite(xy[1]).any()] for job in jobs}
    if not (ends := [x[-1] for own in curves.values() for x, _ in own]):
        return None
    scale, x_label = drawing.bytes_axis(max(ends))

    def draw(axes: Axes) -> None:
        # A job has the same style as in the other figures.
        for (job, own), style in zip(curves.items(), drawing.LINES(), strict=False):
            for k, (x, y) in enumerate(own):
                label = fill(job.short_label, drawing.LEGEND_CHARACTERS) if len(jobs) > 1 and not k else "_"
                drawing.plot_known(axes, x / scale, y, label=label, linewidth=1.2, **style)
        drawing.make_logarithmic(axes, "x")

    title = "Return against bytes sent"
    return Figure("return-bytes", title, _CAPTION, x_label, "episodic return", draw, has_names=len(jobs) > 1)


def _curve(run: RunReport) -> tuple[Floats, Floats]:
    """Return the bytes and the learning curve of a run, from its first byte on."""
    at_s = np.linspace(0, run.duration_s, 301)
    sent = sent_bytes(run.run, at_s)
    known = np.flatnonzero(sent)
    return sent[known], learning_curve(run.episodes, "time_s", at_s[known])
