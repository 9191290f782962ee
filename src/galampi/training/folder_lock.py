"""Create and lock the run folder, and move an old run aside for `--resume=anew`."""

import logging
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Literal

from mpi4py import MPI

from galampi.errors import UserError, explain_os_errors
from galampi.results.atomic_files import is_same_file
from galampi.results.file_lock import lock_file
from galampi.results.file_names import Entry
from galampi.results.run_folder import check_no_orphaned_results, move_old_run, new_folder, rank_files
from galampi.results.transitions import FOLDER, TAKEN
from galampi.runtime.errors_of_ranks import on_rank_0, raise_on_all_ranks
from galampi.runtime.paths import exists

log = logging.getLogger(__name__)

Resume = Literal["no", "yes", "auto", "anew"]
"""Resume mode. no: start a new run; yes: resume; auto: resume if a run exists; anew: move it aside and start again."""

_LOCK = "lock"
_MAX_DELAY_S = 20.0
"""Timeout for a network file system to show a new file to other nodes."""


def open_run_folder(
    out: Path | None, name: str, resume: Resume, origin: Path | None, comm: MPI.Intracomm, stack: ExitStack
) -> tuple[Path, bool]:
    """Lock the folder of a run until `stack` is closed. Collective over comm.

    With `anew`, the old run is moved aside. Closing `stack` moves it back if the new run never started.

    Returns:
        The folder, and whether it holds a run to resume.
    """

    def open_folder() -> tuple[Path, bool]:
        if resume == "anew" and origin and out and origin.resolve() == out.resolve():
            raise UserError(f"{out}: --resume=anew cannot start from the policy of the same run; choose another --out")
        folder = out or new_folder(name)
        has_run = resume == "yes" or (resume != "no" and exists(folder / "job.h5"))
        stack.enter_context(lock_run_folder(folder, resume=has_run, is_new=out is None))
        if has_run and resume == "anew":
            old = move_old_run(folder)
            stack.callback(restore_old_run, folder, old)
            log.info("the files of the old run are now in %s", old)
        return folder, has_run and resume != "anew"

    folder, is_resumed = on_rank_0(comm, open_folder)
    _check_nodes_share(folder, comm)
    return folder, is_resumed


@contextmanager
def lock_run_folder(out: Path, *, resume: bool, is_new: bool = False) -> Iterator[None]:
    """Lock a folder inside the `with` block; afterwards remove a new folder if no run has begun in it. Local.

    `resume` says whether the folder holds a run to resume, and `is_new` whether it was created for this job.
    """
    stack = ExitStack()
    with explain_os_errors(out):
        if resume:
            if not exists(out / "job.h5"):
                raise UserError(f"{out}: no run to resume there: job.h5 is missing")
        else:
            if out.is_symlink() and not exists(out):
                raise UserError(f"{out}: a link to {out.readlink()}, which does not exist")
            is_new |= not exists(out)
            out.mkdir(parents=True, exist_ok=True)
            if exists(out / "job.h5"):
                raise UserError(f"{out}: holds a run; add --resume to continue it, or choose another --out")
            check_no_orphaned_results(out)
        try:
            lock = stack.enter_context(lock_file(out / _LOCK))
        except BlockingIOError:
            raise UserError(f"{out}: in use by a job that is still running") from None
    try:
        if not resume:
            _remove_interrupted_start(out)
        yield
    finally:
        with stack, suppress(OSError):
            # The folder may have been renamed, and another job may have taken its name.
            if not exists(out / "job.h5") and is_same_file(out / _LOCK, os.fstat(lock)):
                (out / _LOCK).unlink()
                if is_new:
                    out.rmdir()  # Fails if it holds other files.


def _check_nodes_share(out: Path, comm: MPI.Intracomm) -> None:
    """Raise UserError on all ranks unless all of them see a file that rank 0 creates. Collective over comm."""
    # Use a new name, because network file systems remember for a while that a file was missing.
    path = out / comm.bcast(f".seen-by-all-{secrets.token_hex(8)}")
    first_node = comm.bcast(MPI.Get_processor_name())
    try:
        on_rank_0(comm, path.touch)
        with raise_on_all_ranks(comm):
            deadline_s = time.monotonic() + _MAX_DELAY_S
            while comm.rank and not path.exists():  # After a passing error, look again.
                if time.monotonic() >= deadline_s:
                    raise UserError(
                        f"{out}: rank {comm.rank} on {MPI.Get_processor_name()} does not see the files of rank 0 on "
                        f"{first_node}; choose a folder with --out that all nodes share"
                    )
                time.sleep(0.2)
    finally:
        if comm.rank == 0:
            path.unlink(missing_ok=True)


def restore_old_run(out: Path, old: Path) -> None:
    """Undo `move_old_run`, unless a new run has begun. Local."""
    if not exists(out / "job.h5"):
        _remove_interrupted_start(out)
        for path in old.iterdir():
            # The error of the failed start may refer to the logs of its simulators.
            if not (path.name == Entry.SIMULATORS and any((out / path.name).glob("*"))):
                path.rename(out / path.name)
        with suppress(OSError):
            old.rmdir()
        log.info("no new run has begun: the files of the old run are in %s again", out)


def _remove_interrupted_start(out: Path) -> None:
    """Remove rank files and first checkpoints of a job that ended before its job.h5 was written."""
    for path in [*rank_files(out), out / "job.h5.part", *(out / FOLDER).glob(TAKEN)]:
        path.unlink(missing_ok=True)
    shutil.rmtree(out / Entry.CHECKPOINT, ignore_errors=True)
    with suppress(OSError):
        (out / FOLDER).rmdir()
