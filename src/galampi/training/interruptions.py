"""Re-raise Ctrl-C in the user's program, after the run is saved."""

import inspect
from pathlib import Path
from types import FrameType

from mpi4py import MPI

_interrupted: dict[FrameType | None, Path] = {}
"""Maps the frame of a script or notebook cell to the folder of its run that Ctrl-C has stopped."""


def note_ctrl_c(out: Path) -> None:
    """Note that Ctrl-C has stopped a run. Local."""
    _interrupted[_find_program()] = out


def raise_after_ctrl_c(comm: MPI.Intracomm) -> None:
    """Raise KeyboardInterrupt, once, if Ctrl-C has stopped the last run of this program. Collective over comm.

    `train` returns after Ctrl-C, so that its caller gets the outcome. Raising in the next call ends a loop over runs.
    """
    own = _interrupted.get(_find_program())
    _interrupted.clear()
    if out := next(filter(None, comm.allgather(own)), None):
        raise KeyboardInterrupt(f"Ctrl-C has stopped {out}, which is saved; the next run has not begun")


def _find_program() -> FrameType | None:
    """Return the frame of the running script or notebook cell. Ctrl-C in one cell must not affect the next cell."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_locals is not frame.f_globals:
        frame = frame.f_back
    return frame
