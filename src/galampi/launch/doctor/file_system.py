"""The check of the file system of the run's folder: HDF5, locks between nodes, and the same files on every node."""

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
from mpi4py import MPI

from galampi.errors import ResultsError
from galampi.launch.doctor.examination import Examination, Finding, judge
from galampi.results.atomic_files import create_hdf5, open_for_reading
from galampi.results.file_lock import is_lock_held

_SLOW_WRITE_S = 1.0
_FORMAT = "galampi-doctor"


def check_files(examination: Examination) -> Iterator[Finding]:
    """Write an HDF5 file, read it from another rank while it is open, and lock a file."""
    comm, folder = examination.comm, examination.out.absolute()
    while not folder.exists():
        folder = folder.parent
    path = folder / f".galampi-doctor-{comm.bcast(os.getpid())}.h5"
    lock_path, nodes = path.with_suffix(".lock"), comm.allgather(MPI.Get_processor_name())
    other = next((rank for rank in range(comm.size) if nodes[rank] != nodes[0]), None)
    with ExitStack() as stack:
        if comm.rank == 0:
            stack.callback(_remove, path, lock_path)

        def write() -> None:
            with create_hdf5(path, _FORMAT) as file:
                file["values"] = np.arange(8)
            os.fsync(stack.enter_context(path.open("r+b")))  # A rank keeps its file open in this way.

        def read() -> int:
            with open_for_reading(path, _FORMAT) as file:
                return int(file["values"][7])

        def lock() -> None:
            fcntl.flock(stack.enter_context(lock_path.open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)

        began_s = time.perf_counter()
        if error := _error_on(comm, 0, write):
            yield Finding("files", "failed", f"{folder}: HDF5 cannot write: {error}", "choose another folder by --out")
            return
        write_s = time.perf_counter() - began_s
        if blind := [rank for rank, sees in enumerate(comm.allgather(path.exists())) if not sees]:
            text = f"{folder}: files that rank 0 writes do not exist for rank {blind[0]} on {nodes[blind[0]]}"
            yield Finding("files", "failed", text, "choose a folder on a file system that all nodes share")
            return
        unreadable = _error_on(comm, comm.size - 1, read)
        no_locks = _error_on(comm, 0, lock)
        is_local = other is not None and not comm.bcast(comm.rank == other and is_lock_held(lock_path), root=other)
    unprotected = (
        "`status` and `sweep` cannot tell that a job is alive, and a resume after a kill waits 15 s "
        "(Lustre: mount with -o flock; BeeGFS: tuneUseGlobalFileLocks = true)"
    )
    one_node = f"locks hold on one node only: {nodes[other or 0]} can lock a file that {nodes[0]} has locked"
    problems = [
        (unreadable and f"the last rank cannot read a file in use: {unreadable}", "runs can be read once they end"),
        (no_locks and f"no locks: {no_locks}", unprotected),
        (one_node * (is_local and not no_locks), unprotected),
        (f"slow: a write took {write_s:.1f} s" * (write_s > _SLOW_WRITE_S), "choose a scratch file system with --out"),
    ]
    locks = "locks between nodes" if other is not None else "locks on this node"
    text = f"{folder}: HDF5 writes in {write_s * 1e3:.1f} ms; {locks} and reading while writing work"
    found = [judge("files", f"{folder}: {problem}", advice) for problem, advice in problems if problem]
    yield from found or [judge("files", text, figures={"write_s": write_s})]


def _error_on(comm: MPI.Intracomm, rank: int, action: Callable[[], object]) -> str:
    """Call `action` on one rank, and return the first line of its error, '' if there is none. Collective over comm."""
    text = ""
    if comm.rank == rank:
        try:
            action()
        except (OSError, RuntimeError, LookupError, ResultsError) as error:
            number = getattr(error, "errno", None)
            text = os.strerror(number) if number else str(error).splitlines()[0]
    return str(comm.bcast(text, root=rank))


def _remove(*paths: Path) -> None:
    for path in paths:
        with suppress(OSError):
            path.unlink()
