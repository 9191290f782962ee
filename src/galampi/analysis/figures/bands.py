"""The y axis of figures whose curves have bands."""

import numpy as np
from matplotlib.axes import Axes


def cut_wide_bands(axes: Axes) -> None:
    """End the y axis at most half the height of the lines beyond them.

    The interval of two or three seeds can be many times as high as the curves, and would flatten them.
    """
    values = np.concatenate([[], *(np.ravel(line.get_ydata()) for line in axes.lines)])
    values = values[np.isfinite(values)]
    if len(values) and (room := np.ptp(values) / 2):
        bottom, top = axes.get_ylim()
        axes.set_ylim(max(bottom, values.min() - room), min(top, values.max() + room))
