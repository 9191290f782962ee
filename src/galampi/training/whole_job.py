"""`train()`: a job from its start to its end.

Before training starts, bad input raises UserError on all ranks.
"""

import multiprocessing
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from numbers import Integral
from pathlib import Path
from types import TracebackType
from typing import get_args

from mpi4py import MPI

from galampi import exit_codes
from galampi.errors import BrokenRunError, ResultsError, UserError, describe_os_error, require_choice
from galampi.job import Job, describe_error, first_difference
from galampi.policies.stored_policy import Checkpoint
from galampi.results.job_file import JobFile
from galampi.runtime.errors_of_ranks import check_ranks_share_world, exit_with_launcher, on_rank_0, raise_on_all_ranks
from galampi.runtime.launcher import LAUNCHER_PID
from galampi.runtime.mpi_start import abort_job, exit_before_training
from galampi.runtime.paths import absolute_path
from galampi.runtime.stop_signals import StopNow, StopSignals
from galampi.training.checkpoints.resume import end_without_training, resume_run
from galampi.training.checkpoints.start import begin_run
from galampi.training.ending import end, note_signal, raise_after_signal
from galampi.training.folder_lock import Resume, open_run_folder
from galampi.training.loop import train_to_end
from galampi.training.monitor.callback import Callback, Progress
from galampi.training.output.final_summary import Outcome
from galampi.training.output.progress_line import Display
from galampi.training.rank import Rank
from galampi.training.setup import make_rank, start_training


def train(
    job: Job,
    out: Path | str | None = None,
    *,
    resume: Resume = "no",
    argv: Sequence[str] = sys.argv,
    comm: MPI.Intracomm = MPI.COMM_WORLD,
    origin: Path | str | None = None,
    origin_checkpoint: Checkpoint | None = None,
    callback: Callable[[Progress], object] | None = None,
    quiet: bool = False,
    signals: StopSignals | None = None,
) -> tuple[Path, Outcome | None]:
    """Train a job, from its start or from its checkpoints. Collective over comm.

    Args:
        job: Job to train.
        out: Folder of the run; None for a new one named after the job.
        resume: See `Resume`.
        argv: Command line to store in job.h5.
        comm: Ranks of the job.
        origin: Run whose policy a new run starts with; None for random parameters.
        origin_checkpoint: Checkpoint of `origin` to start from, as in `load_policy`.
        callback: Function that this rank calls with its `Progress` after each of its updates. An exception in it stops
            the run, and is raised on every rank once all have saved.
        quiet: Show no progress.
        signals: Installed handlers of the stop signals; None to install handlers for the duration of this call.

    Returns:
        The run folder and the outcome. The outcome is None if the run had already used up the job's budget.

    Raises:
        UserError: On every rank, before the run starts.
        BrokenRunError: On one rank, during training. That rank prints the error and aborts the others.
        KeyboardInterrupt: On every rank, if Ctrl-C, SIGTERM or SIGHUP stopped the last run of this script or cell.
    """
    if not isinstance(job, Job):
        raise UserError(f"train takes a job, as load_job returns one, and not {job!r}")
    require_choice("resume", resume, get_args(Resume))
    if callback is not None and not callable(callback):
        raise UserError(f"callback is {callback!r}; must be a function that takes a Progress")
    if origin_checkpoint is not None:
        if origin is None:
            raise UserError("origin_checkpoint needs origin: the folder of the run that holds the checkpoint")
        if origin_checkpoint not in ("best", "newest") and not isinstance(origin_checkpoint, Integral):
            raise UserError(f"origin_checkpoint is {origin_checkpoint!r}; must be an update, 'best' or 'newest'")
    _exit_in_simulator_process()
    raise_after_signal(comm)
    # Resolve paths now, because an environment may change the working directory. Without `out`, this checks that the
    # working directory exists.
    absolute = absolute_path(out or "")
    out = absolute if out is not None else None
    origin = absolute_path(origin) if origin is not None else None
    with ExitStack() as stack:
        if signals is None:
            signals = StopSignals()
            stack.callback(signals.release)
        if comm.size > 1:
            stack.push(_abort_on_bug)
        try:
            # In this block a signal ends the job at once, because there is nothing to save.
            with signals:
                _check_ranks(job, comm)
                exit_with_launcher(comm)
                out, is_resumed = open_run_folder(out, job.name, resume, origin, comm, stack)
                job, start = (
                    resume_run(job, out, comm) if is_resumed else begin_run(job, origin, comm, origin_checkpoint)
                )
                if start.is_finished(job):
                    on_rank_0(comm, lambda: end_without_training(job, out, start))
                    return out, None
                rank = make_rank(job, out, comm, start, signals, Callback(callback))
                stack.callback(rank.scoring.close)
        except StopNow:
            # Remove a new run folder now: the next call aborts the job, and skips all clean-up.
            stack.close()
            exit_before_training(signals)
        with _record_failure(rank):
            start_training(rank, argv)
            with Display(job, start) if comm.rank == 0 and not quiet else nullcontext() as display:
                train_to_end(rank, display)
            outcome = end(rank, signals)
            if rank.error is not None:
                raise rank.error
    note_signal(out, signals.caught)
    rank.callback.raise_error(comm)
    return out, outcome


def _exit_in_simulator_process() -> None:
    """Exit with an error if a simulator process calls `train` while it imports the user's script."""
    # multiprocessing sets this attribute while a new process imports the script.
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        print(
            'galampi: call train() under `if __name__ == "__main__":`; simulator processes import the script, and '
            "would call it again",
            file=sys.stderr,
            flush=True,
        )
        os._exit(exit_codes.FAILED)


def _abort_on_bug(kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
    """Abort all ranks after an error on this rank alone; otherwise Python would wait for the others at exit."""
    if isinstance(error, Exception) and not isinstance(error, UserError):
        abort_job(error)


def _check_ranks(job: Job, comm: MPI.Intracomm) -> None:
    """Raise UserError on all ranks unless they belong to one MPI job and train the same job. Collective over comm."""
    first_job = comm.bcast(job)
    with raise_on_all_ranks(comm):
        check_ranks_share_world()
        if difference := first_difference(job, first_job):
            key, own, theirs = difference
            raise UserError(f"rank {comm.rank} has another job than rank 0: {key} is {own!r}; must be {theirs!r}")


@contextmanager
def _record_failure(rank: Rank) -> Iterator[None]:
    """Set the run's status to failed if the body raises, and raise errors from outside galampi as BrokenRunError."""
    try:
        yield
    except (Exception, KeyboardInterrupt, SystemExit) as error:
        # On a full disk each open HDF5 object would print an error of its own, above the message.
        sys.unraisablehook = lambda unraisable: None
        # Ranks that end because their launcher was killed have not failed.
        if rank.comm.size == 1 or os.getppid() == LAUNCHER_PID:
            with suppress(OSError, ResultsError):  # The original error may prevent this write, and is reported anyway.
                JobFile.fail(rank.out, rank.comm.rank)
        if isinstance(error, OSError):
            raise BrokenRunError(describe_os_error(error)) from error
        if isinstance(error, UserError):
            raise BrokenRunError(str(error)) from error
        if isinstance(error, SystemExit):
            raise BrokenRunError(f"your code called sys.exit: {describe_error(error)}") from error
        raise
