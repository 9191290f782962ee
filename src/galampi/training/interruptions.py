"""Pass on to the user's program what has stopped a run: Ctrl-C, or an exception of the callback."""

import inspect
import pickle
from pathlib import Path
from types import FrameType

from mpi4py import MPI

from galampi.errors import BrokenRunError
from galampi.job import describe_error

_interrupted: dict[FrameType | None, Path] = {}
"""Folder of the run that Ctrl-C has stopped, by the script or notebook cell that trained it."""


def note_ctrl_c(out: Path) -> None:
    """Note that Ctrl-C has stopped a run. Local."""
    _interrupted[_find_program()] = out


def raise_after_ctrl_c(comm: MPI.Intracomm) -> None:
    """Raise KeyboardInterrupt, once, if Ctrl-C has stopped the last run of this program. Collective over comm.

    `train` returns after Ctrl-C, so that its caller gets the outcome; a loop of trainings ends at the next call.
    """
    own = _interrupted.get(_find_program())
    _interrupted.clear()
    if out := next(filter(None, comm.allgather(own)), None):
        raise KeyboardInterrupt(f"Ctrl-C has stopped {out}, which is saved; the next run has not begun")


def _find_program() -> FrameType | None:
    """Return the frame of the running script or notebook cell; another cell may train again at once."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_locals is not frame.f_globals:
        frame = frame.f_back
    return frame


def raise_callback_error(own: BaseException | None, comm: MPI.Intracomm) -> None:
    """Raise on every rank if the callback of any has raised, so that all take the same path. Collective over comm."""
    copy = None
    if own is not None:
        try:
            copy = pickle.loads(pickle.dumps(own))
        except Exception:
            copy = BrokenRunError(f"the callback of rank {comm.rank} has raised {describe_error(own)}")
    for error in (own, *comm.allgather(copy)):
        if error is not None:
            raise error
