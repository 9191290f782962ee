"""Errors that concern all ranks: raises them on every rank, and notices a wrong or dead launcher."""

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import cast

from mpi4py import MPI

from galampi import exit_codes
from galampi.errors import UserError
from galampi.runtime.launcher import LAUNCHER_PID, launched_size

log = logging.getLogger(__name__)


_LAUNCHER_PERIOD_S = 1.0
_SAVING_S = 20.0
"""Time that a rank has to save after its launcher has died."""


def mpi_library_name() -> str:
    """Return name and version of the MPI library in use. Local."""
    first_line = MPI.Get_library_version().split(",")[0].splitlines()[0]
    return " ".join(first_line.replace("Version:", "").split())


def check_ranks_share_world() -> None:
    """Raise UserError if the launcher started several processes and MPI sees only this one. Local."""
    name, size = launched_size()
    if MPI.COMM_WORLD.size == 1 and size > 1:
        raise UserError(
            f"{name} is {size}, yet MPI sees 1 rank: the launcher does not belong to the MPI library in use "
            f"({mpi_library_name()}); use that library's own mpirun, or srun with the matching --mpi type"
        )


def exit_with_launcher(comm: MPI.Intracomm) -> None:
    """End this process when its launcher dies. Local.

    Ranks do not wait for each other while they train. Without this a rank would train on, and then wait forever for
    ranks that died with the launcher.
    """
    if comm.size == 1:
        return

    def watch() -> None:
        while os.getppid() == LAUNCHER_PID:
            time.sleep(_LAUNCHER_PERIOD_S)
        try:
            log.critical("the launcher has died; this rank ends")
            # A rank that trains saves; any other process ends.
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(_SAVING_S)
        finally:
            os._exit(exit_codes.FAILED)

    threading.Thread(target=watch, name="galampi-launcher", daemon=True).start()


@contextmanager
def raise_on_all_ranks(comm: MPI.Intracomm) -> Iterator[None]:
    """Raise the first UserError or OSError of any rank on every rank. Collective over comm.

    The body may not call anything collective that can raise.
    """
    mistake: str | None = None
    try:
        yield
    except UserError as error:
        mistake = str(error)
    except OSError as error:
        mistake = f"{error.filename or 'a file'} on {MPI.Get_processor_name()}: {error.strerror or error}"
    for line in comm.allgather(mistake):
        if line is not None:
            raise UserError(line) from None


def on_rank_0[T](comm: MPI.Intracomm, function: Callable[[], T]) -> T:
    """Return a function's result on rank 0, or raise its UserError or OSError, on every rank. Collective over comm."""
    result: T | None = None
    with raise_on_all_ranks(comm):
        if comm.rank == 0:
            result = function()
    return cast("T", comm.bcast(result))
