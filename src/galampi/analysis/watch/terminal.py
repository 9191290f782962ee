"""`watch`: show runs on the terminal until they are finished or the user leaves."""

import math
import os
import select
import sys
import termios
import time
import tty
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from galampi.analysis.polling import terminated_as_interrupted
from galampi.analysis.text_format import format_duration, format_number, name_environments, printable
from galampi.analysis.watch.state import RankView, RunView, WatchedRuns
from galampi.errors import ResultsError, shorten
from galampi.runtime.format_numbers import format_return, format_speed

_LINE_PERIOD_S = 10.0
_LOOK_PERIODS_S = {"running": 2.0, "finished": 3600.0}
_RESUME_PERIOD_S = 10.0
"""Time between two polls of a stopped or failed run, which may be resumed."""
_WIDE = 60
"""Minimum terminal width for showing all columns."""
_BARS = " \u2581\u2582\u2583\u2584\u2585\u2586\u2587\u2588"
_STATUS_STYLES = {"running": "green", "finished": "bold green"}


@np.errstate(all="ignore")  # The files of a run that has diverged hold NaN and infinities.
def watch(folders: Sequence[Path]) -> None:
    """Show runs on the terminal, or as lines if the output is not a terminal.

    Stopped and failed runs remain, because the queue or the user may resume them.

    Args:
        folders: Folder of one run, shown rank by rank; or of several runs, with a row each.

    Raises:
        ResultsError: There is no run, or a file of a single run cannot be read for a minute.
    """
    view = WatchedRuns(folders)
    if not view.views and len(folders) == 1:
        RunView(folders[0])  # Raises the reason.
    if not view.views:
        raise ResultsError(f"{folders[0]}: no run here yet, nor in the {len(folders) - 1} others")
    with suppress(KeyboardInterrupt), terminated_as_interrupted():
        if sys.stdout.isatty() and os.environ.get("TERM") != "dumb":
            _show(view)
        else:
            _print_lines(view)


def _print_lines(view: WatchedRuns) -> None:
    previous = ""
    while True:
        if (line := view.line()) != previous:
            print(line, flush=True)
        if view.status == "finished":
            return
        previous = line
        time.sleep(_LINE_PERIOD_S)
        view.refresh()


def _show(view: WatchedRuns) -> None:
    # An exported COLUMNS or LINES is the size of another terminal, or of this one before it was resized.
    environment = {name: value for name, value in os.environ.items() if name not in ("COLUMNS", "LINES")}
    console = Console(_environ=environment)
    with Live(console=console, screen=True, auto_refresh=False) as live, _single_keys():
        while True:
            size = console.width, console.height
            live.update(picture(view.single, *size) if view.single else runs_picture(view, *size), refresh=True)
            if _wait_for_quit(_LOOK_PERIODS_S.get(view.status, _RESUME_PERIOD_S)):
                break
            view.refresh()
    console.print(Text(view.line()))


@contextmanager
def _single_keys() -> Iterator[None]:
    """Make the terminal deliver each key without waiting for Enter."""
    if not sys.stdin.isatty():
        yield
        return
    settings = termios.tcgetattr(sys.stdin)
    try:
        tty.setcbreak(sys.stdin)
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, settings)


def _wait_for_quit(timeout_s: float) -> bool:
    if not sys.stdin.isatty():
        time.sleep(timeout_s)
        return False
    if not select.select([sys.stdin], [], [], timeout_s)[0]:
        return False
    return os.read(sys.stdin.fileno(), 1) in (b"q", b"Q", b"\x03", b"\x04", b"")


def picture(view: RunView, width: int, height: int) -> Group:
    """Lay out the state of one run."""
    job, silent, is_running = view.job, view.silent, view.status == "running"
    num_ranks, is_wide = len(view.ranks), width >= _WIDE
    head = _line("")
    head.append(printable(job.name), style="bold")
    about = f"  {shorten(name_environments(job), 40)}  {job.gossip.method}  {num_ranks} rank{'s' * (num_ranks > 1)}  "
    head.append(printable(about), style="dim")
    head.append(printable(view.status), style=_STATUS_STYLES.get(view.status, "bold yellow"))
    if view.effective_step == view.effective_step:
        head.append(f"  effective step {view.effective_step:.2f}", style="dim")

    fraction = min(1.0, view.env_steps / job.total_env_steps)
    steps = f"{view.env_steps:,} / {job.total_env_steps:,} steps {fraction:.0%}" if is_wide else f"{fraction:.0%}"
    rate = f"{format_speed(view.env_steps_per_s)}  " if is_running else ""
    left = f"left {format_duration(view.left_s)}" if is_running and view.left_s is not None else ""
    progress = Table.grid(expand=True, padding=(0, 1))
    progress.add_column(no_wrap=True)
    progress.add_column(ratio=1)
    progress.add_column(no_wrap=True, justify="right")
    progress.add_row(Text(steps), ProgressBar(total=1.0, completed=fraction), Text(rate + left))

    lines: list[RenderableType] = [head, progress]
    if view.tasks:
        lines.append(_line(f"tasks: {printable(view.tasks)}"))
    if view.evaluation:
        lines.append(_line(f"{view.evaluation} steps"))
    if view.remarks:
        lines.append(_line(view.remarks))
    if silent:
        others = f", and {len(silent) - 1} more" * (len(silent) > 1)
        lines.append(_line(f"{next(iter(silent.values()))}{others}", "bold red"))
    # Seven lines are fixed: head, progress, two gaps, header of the table, title of the curve, last line.
    free_rows = height - 5 - len(lines)
    num_shown = min(num_ranks, max(1, free_rows - 5))
    ranks = sorted(view.ranks, key=lambda each: (each.rank not in silent, each.rank))[:num_shown]
    table = _rank_table(ranks, silent, is_wide=is_wide)
    if num_shown < num_ranks:
        table.add_row(f"+{num_ranks - num_shown}", style="dim")
    curve = _curve(view, width, max(2, free_rows - num_shown - (num_shown < num_ranks)))
    leave = "q leaves; the job continues" if is_running else "q leaves"
    return Group(*lines, Text(""), table, Text(""), *curve, _line(leave, "dim"))


def runs_picture(runs: WatchedRuns, width: int, height: int) -> Group:
    """Lay out the state of several runs, running ones first."""
    order = {"running": 0, "failed": 1, "partial": 1, "stopped": 2, "missing": 3, "finished": 4}
    folders = sorted(runs.states, key=lambda folder: order.get(runs.states[folder], 2))
    # Five lines are fixed: head, two gaps, header of the table, last line.
    num_shown = len(folders) if len(folders) <= height - 5 else max(1, height - 6)
    is_wide = width >= _WIDE + 10
    is_evaluated = any(view.evaluation for view in runs.views.values())
    returns = ["return", *["evaluation"] * is_evaluated]
    table = _table("run", "state", "done", *["steps/s"] * is_wide, *returns, *["left"] * is_wide)
    for folder in folders[:num_shown]:
        state, view = runs.states[folder], runs.views.get(folder)
        percent = rate = mean_return = evaluation = left = "-"
        if view is not None:
            percent = f"{min(1.0, view.env_steps / view.job.total_env_steps):.0%}"
            mean_return = format_return(view.mean_return(), 1)
            evaluation = format_return(view.evaluated_return, 1)
            if state == "running":
                rate = _format_rate(view.env_steps_per_s)
                left = "-" if view.left_s is None else format_duration(view.left_s)
        style = {"running": "green", "finished": None, "missing": "dim"}.get(state, "bold yellow")
        cells = [percent, *[rate] * is_wide, mean_return, *[evaluation] * is_evaluated, *[left] * is_wide]
        table.add_row(Text(printable(folder.name)), Text(printable(state)), *cells, style=style)
    if num_shown < len(folders):
        table.add_row(f"+{len(folders) - num_shown}", style="dim")
    leave = "q leaves; the jobs continue" if runs.status == "running" else "q leaves"
    return Group(_line(runs.line(), "bold"), Text(""), table, Text(""), _line(leave, "dim"))


def _format_rate(steps_per_s: float) -> str:
    return format_number(steps_per_s, ".2g" if steps_per_s < 10 else ",.0f")


def _line(text: str, style: str = "") -> Text:
    return Text(text, style=style, overflow="ellipsis", no_wrap=True)


def _table(*columns: str, expand: bool = True) -> Table:
    table = Table(box=None, expand=expand, padding=(0, 1), pad_edge=False, header_style="dim")
    for name in columns:
        if name in ("run", "host"):
            table.add_column(name, ratio=1, min_width=6, no_wrap=True, overflow="ellipsis")
        else:
            table.add_column(name, justify="right", no_wrap=True)
    return table


def _rank_table(ranks: list[RankView], silent: dict[int, str], *, is_wide: bool) -> Table:
    more = ["weight", "msg age"] * is_wide
    table = _table("rank", *["host"] * is_wide, "steps/s", "return", *more, "distance", expand=is_wide)
    for view in ranks:
        is_silent = view.rank in silent
        age = "-" if view.message_age_s != view.message_age_s else f"{view.message_age_s * 1e3:,.0f} ms"
        table.add_row(
            str(view.rank),
            *[Text(printable(view.hostname))] * is_wide,
            "silent" if is_silent else _format_rate(view.env_steps_per_s),
            format_return(view.mean_return, 1),
            *[format_number(view.weight, ".3f"), age] * is_wide,
            format_number(view.distance, ".2%"),
            style="bold red" if is_silent else None,
        )
    return table


def _curve(view: RunView, width: int, rows: int) -> list[Text]:
    end_s, means, num_early = view.curve(max(1, width - 10))
    known, span = [value for value in means if math.isfinite(value)], f"over {format_duration(end_s)} of job time"
    title = f"return, mean of recent episodes of all ranks, {span}"
    if not known:
        return [_line(title, "dim"), Text("no episode has ended yet", style="dim"), *[Text("")] * (rows - 1)]
    if num_early == len(means):
        title = f"mean reward of an env step, {span}; no episode has ended yet"
    elif any(map(math.isfinite, means[:num_early])):
        title = f"return of recent episodes {span}; grey: estimate from rewards"
    labels = {0: f"{max(known):.4g}", rows - 1: f"{min(known):.4g}"}
    lines = (
        Text.assemble(f"{labels.get(row, ''):>8} ", (line[:num_early], "bright_black"), (line[num_early:], "cyan"))
        for row, line in enumerate(bars(means, rows))
    )
    return [_line(title, "dim"), *lines]


def bars(values: list[float], rows: int) -> list[str]:
    """Draw a bar for each value, from one eighth of a line for the lowest to all lines; none if it is not finite."""
    known = [value for value in values if math.isfinite(value)]
    scale = (8 * rows - 1) / ((max(known) - min(known)) or math.inf)
    heights = [1 + round((value - min(known)) * scale) if math.isfinite(value) else 0 for value in values]
    return ["".join(_BARS[min(8, max(0, height - 8 * row))] for height in heights) for row in reversed(range(rows))]
