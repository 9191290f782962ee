"""End the user's program after Ctrl-C, SIGTERM or SIGHUP, once the run is saved."""

import inspect
import signal
from pathlib import Path
from types import FrameType

from mpi4py import MPI

_interrupted: dict[FrameType | None, tuple[Path, signal.Signals]] = {}
"""Maps the frame of a script or notebook cell to the folder of its run that a signal has stopped."""


def note_signal(out: Path, caught: signal.Signals | None) -> None:
    """Note a signal that has stopped a run, if it asks the whole program to end. Local."""
    if caught is not None and caught in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        _interrupted[_find_program()] = out, caught


def raise_after_signal(comm: MPI.Intracomm) -> None:
    """Raise KeyboardInterrupt, once, if such a signal has stopped the last run of this program. Collective over comm.

    `train` returns after a signal, so that its caller gets the outcome. Raising in the next call ends a loop over runs.
    """
    own = _interrupted.get(_find_program())
    _interrupted.clear()
    for out, caught in filter(None, comm.allgather(own)):
        name = "Ctrl-C" if caught == signal.SIGINT else caught.name
        raise KeyboardInterrupt(f"{name} has stopped {out}, which is saved; the next run has not begun")


def _find_program() -> FrameType | None:
    """Return the frame of the running script or notebook cell. Ctrl-C in one cell must not affect the next cell."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_locals is not frame.f_globals:
        frame = frame.f_back
    return frame
