"""Progress of long work: bars on a terminal, lines elsewhere."""

import logging
import os
import sys
import time
from contextlib import suppress
from typing import Any, Self, TextIO, cast

import psutil
from rich.console import Console
from rich.progress import Progress, ProgressColumn
from rich.text import Text

from galampi.runtime.streams import redirect_to_devnull

log = logging.getLogger(__name__)

_DEFAULT_COLUMNS = 80


class ProgressDisplay:
    """Progress bars on a terminal, else a line now and then. Losing the terminal or the reader stops only the display.

    Attributes:
        is_live: Whether there is a terminal for `bars`.
        bars: Progress bars of rich; disabled unless `is_live`.
    """

    def __init__(self, *columns: ProgressColumn, live_period_s: float, line_period_s: float) -> None:
        """Create a display with these columns in each bar; the periods are those between bars and between lines."""
        terminal = _terminal_size()
        self.is_live = terminal is not None
        self._period_s = live_period_s if self.is_live else line_period_s
        self._due_s = time.monotonic() + self._period_s
        self._stream = cast(TextIO, _LossyStream(sys.stdout))
        # rich finds the width of this process's own terminal, but not of its launcher's.
        width = terminal.columns or _DEFAULT_COLUMNS if terminal and not sys.stdout.isatty() else None
        self.bars = Progress(
            *columns,
            console=Console(file=self._stream, force_terminal=self.is_live, width=width),
            refresh_per_second=2,
            # Output of other ranks passes through the launcher, which a redirection in this process would bypass.
            redirect_stdout=False,
            redirect_stderr=False,
            disable=not self.is_live,
        )

    def __enter__(self) -> Self:
        """Show the bars."""
        self.bars.start()
        return self

    def __exit__(self, *error: object) -> None:
        """Restore the terminal."""
        self.bars.stop()

    @property
    def due(self) -> bool:
        """Whether it is time for an update."""
        return time.monotonic() >= self._due_s

    def postpone(self) -> None:
        """Make the next update due after one period."""
        self._due_s = time.monotonic() + self._period_s

    def print_line(self, text: str) -> None:
        """Print a line, above the bars if there are any."""
        if self.is_live:
            self.bars.console.print(Text(text), highlight=False, soft_wrap=True)
        else:
            print(text, file=self._stream, flush=True)


class _LossyStream:
    """A stream that drops all output after the first error, with one warning."""

    def __init__(self, stream: TextIO | None) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        self._call("write", text)
        return len(text)

    def flush(self) -> None:
        self._call("flush")

    def _call(self, method: str, *arguments: str) -> None:
        if self._stream is None:
            return
        try:
            getattr(self._stream, method)(*arguments)
        except OSError as error:
            # Later prints would fail too. A stream of the user's own is left alone.
            if sys.__stdout__ is not None and self._stream is sys.__stdout__:
                redirect_to_devnull(sys.__stdout__)
            self._stream = None
            log.warning("progress is no longer printed: %s", error.strerror)


def _terminal_size() -> os.terminal_size | None:
    """Return the size of the terminal that shows this process's output; None if there is none.

    Under mpirun rank 0 writes to a pipe or a pseudo-terminal, so the output of the topmost launcher counts.
    """
    if os.environ.get("TERM") == "dumb":
        return None
    if not any(name in os.environ for name in ("PMI_RANK", "OMPI_COMM_WORLD_RANK")):
        # A stream in memory, as in a notebook, has no file.
        with suppress(AttributeError, OSError, ValueError):
            return os.get_terminal_size(sys.stdout.fileno())
        return None
    with suppress(OSError, psutil.Error):
        for process in psutil.Process().parents():
            if process.name() in ("mpirun", "mpiexec", "mpiexec.hydra", "prterun", "orterun"):
                # Without the flags it could block at a pipe, or become the terminal of this process.
                descriptor = os.open(f"/proc/{process.pid}/fd/1", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK)
                with open(descriptor, "rb") as output:
                    return os.get_terminal_size(output.fileno())
    return None
