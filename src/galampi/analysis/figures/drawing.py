"""Style of the figures: one panel each, five colours for colour-blind readers, labels beside the lines."""

import io
import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal, NamedTuple

import matplotlib.style
import numpy as np
from cycler import cycler
from matplotlib.axes import Axes
from matplotlib.figure import Figure as Canvas
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

from galampi.analysis.steps_and_times import Floats
from galampi.errors import UserError, explain_os_errors

INK, FAINT, GRID, PAPER = "#1b1e22", "#6d747c", "#dfe2e6", "#fefefe"
SERIES = ("#0068a8", "#cf5200", "#00875a", "#b8588f", "#9a7400")
"""Colours of Okabe and Ito, darkened to be legible on white."""
LEGEND_CHARACTERS = 70
"""Width of a legend below the axes."""
MAX_DRAWN_RUNS = 4
"""Number of runs up to which each gets a line. The interval of so few would fill the figure."""
LINES = cycler(linestyle=["-", "--", ":"]) * cycler(color=SERIES)
"""Styles of lines that differ in their labels."""
STYLE = {
    "font.family": "DejaVu Sans",
    "font.size": 9.5,
    # Names of jobs and hosts may contain dollar signs.
    "text.parse_math": False,
    "text.color": INK,
    "axes.edgecolor": FAINT,
    "axes.labelcolor": INK,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": GRID,
    "xtick.color": INK,
    "ytick.color": INK,
    "xtick.labelsize": 8.5,
    "ytick.labelsize": 8.5,
    "legend.frameon": False,
    "legend.fontsize": 8.5,
    "lines.linewidth": 1.7,
    "pdf.fonttype": 42,  # TrueType, because publishers refuse matplotlib's default of Type 3.
    "svg.hashsalt": "galampi",
}
FORMATS: dict[str, dict[str, None]] = {
    ".png": {"Software": None},
    ".pdf": {"CreationDate": None, "Creator": None, "Producer": None},
    ".svg": {"Date": None, "Creator": None},
}
"""Suffixes of pictures, with the metadata that is left out so that equal pictures are equal files."""


@contextmanager
def figure_style(**settings: Any) -> Iterator[None]:
    """Draw with matplotlib's defaults and `STYLE`, whatever the user's matplotlibrc or notebook has set."""
    style: dict[Any, Any] = {**STYLE, **settings}
    with matplotlib.style.context(["default", style]), warnings.catch_warnings():
        # matplotlib warns, for example, about characters that the font lacks; the page shows them correctly.
        warnings.simplefilter("ignore")
        yield


def check_picture_path(path: Path) -> None:
    """Raise UserError if a path does not name a format of pictures."""
    if path.suffix.lower() not in FORMATS:
        raise UserError(f"{path}: the name of a picture must end with one of {', '.join(FORMATS)}")


def save_canvas(canvas: Canvas, path: Path, dpi: int) -> None:
    """Write a picture in the format of its suffix, and create its folder."""
    check_picture_path(path)
    with explain_os_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(_encode(canvas, path.suffix.lower(), dpi=dpi))


def _encode(canvas: Canvas, suffix: str, **options: Any) -> bytes:
    picture = io.BytesIO()
    canvas.savefig(picture, format=suffix[1:], metadata=FORMATS[suffix], **options)
    return picture.getvalue()


class Figure(NamedTuple):
    """A figure that can be drawn; `name` is its file name without suffix."""

    name: str
    title: str
    caption: str
    x_label: str
    y_label: str
    draw: Callable[[Axes], object]
    """Draws into the axes; artists with a label get an entry in the legend."""
    section: str = ""
    """Heading above the figures of one kind."""

    def draw_on(self, axes: Axes) -> None:
        """Draw the figure with labels and legend."""
        self.draw(axes)
        axes.set(xlabel=self.x_label, ylabel=self.y_label)
        for line in axes.lines:
            if np.isfinite(np.asarray(line.get_ydata(), np.float64)).sum() == 1:
                line.set(marker="o", markersize=4)  # A line of one point is invisible.
        keep_underscores(axes)
        if labels := axes.get_legend_handles_labels()[1]:
            # Names that users choose may be long, so the legend goes below the axes.
            num_columns = max(1, LEGEND_CHARACTERS // (max(map(len, labels)) + 8))
            axes.legend(loc="upper left", bbox_to_anchor=(-0.1, -0.2), ncols=num_columns, handlelength=1.8)

    def render(self, subject: str, *, pdf: bool = False) -> dict[str, bytes]:
        """Return the figure as PNG, SVG and perhaps PDF, by suffix; `subject` names the environment above it."""
        with figure_style(**{"svg.hashsalt": self.name}):
            canvas = Canvas(figsize=(5.2, 3.4), layout="constrained")
            canvas.suptitle(subject, x=0.99, ha="right", fontsize=8.5, color=FAINT)
            self.draw_on(canvas.add_subplot())
            files = {}
            for suffix in (".png", ".svg", *[".pdf"] * pdf):
                files[suffix] = _encode(canvas, suffix, dpi=200, transparent=suffix == ".svg")
                canvas.set_layout_engine(None)  # The layout stands, and takes as long as the drawing.
        return files


def keep_underscores(axes: Axes) -> None:
    """Keep lines in the legend whose names begin with `_`; matplotlib takes these for lines without a name."""
    for line in axes.lines:
        if re.match(r"_(?!child\d+$)", label := str(line.get_label())):
            line.set_label(f"\N{ZERO WIDTH SPACE}{label}")


def draw_band(axes: Axes, x: Floats, low: Floats, high: Floats, color: Any) -> None:
    """Shade the area between two lines."""
    axes.fill_between(x, low, high, color=color, alpha=0.18, linewidth=0)


def plot_known(axes: Axes, x: Floats, y: Floats, **style: Any) -> None:
    """Draw a line through the finite values, without gaps."""
    known = np.isfinite(y)
    axes.plot(x[known], y[known], **style)


def make_logarithmic(axes: Axes, name: Literal["x", "y"] = "y") -> None:
    """Make an axis logarithmic, unless no value is positive."""
    if not any((np.asarray(line.get_xydata(), float)[:, "xy".index(name)] > 0).any() for line in axes.lines):
        return
    axes.set(**{f"{name}scale": "log"})
    axis = axes.xaxis if name == "x" else axes.yaxis
    low, high = axis.get_view_interval()
    # Labels side by side need more room than labels above each other.
    is_dense = high < (1e2 if name == "x" else 1e4) * low
    axis.set_major_locator(LogLocator(subs=(1, 2, 5) if is_dense else (1,)))
    # Powers of ten would need `text.parse_math`.
    axis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    axis.set_minor_formatter(NullFormatter())


def start_at_zero(axes: Axes) -> None:
    """Start the y axis at 0, unless a value is negative."""
    if axes.dataLim.ymin >= 0:
        axes.set_ylim(bottom=0)


def time_axis(end_s: float) -> tuple[float, str]:
    """Return the unit of an axis of job time, in s, and its label."""
    scale, unit = (1.0, "s") if end_s < 300 else (60.0, "min") if end_s < 3 * 3600 else (3600.0, "h")
    return scale, f"job time ({unit})"


def steps_axis(end: float) -> tuple[float, str]:
    """Return the unit of an axis of env steps, and its label."""
    scale, unit = (1.0, "") if end < 2e4 else (1e3, " (thousands)") if end < 2e6 else (1e6, " (millions)")
    return scale, f"env steps of all ranks{unit}"


def bytes_axis(end: float) -> tuple[float, str]:
    """Return the unit of an axis of bytes, and its label."""
    scale, unit = (1e6, "MB") if end < 1e10 else (1e9, "GB")
    return scale, f"{unit} sent by all ranks"


def cut_wide_bands(axes: Axes) -> None:
    """End the y axis at most half the height of the lines beyond them.

    The interval of two or three seeds can be many times as high as the curves, and would flatten them.
    """
    values = np.concatenate([[], *(np.ravel(line.get_ydata()) for line in axes.lines)])
    values = values[np.isfinite(values)]
    if len(values) and (room := np.ptp(values) / 2):
        bottom, top = axes.get_ylim()
        axes.set_ylim(max(bottom, values.min() - room), min(top, values.max() + room))
