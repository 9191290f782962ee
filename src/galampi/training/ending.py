"""The end of a job: save, receive the messages still in flight (the drain), and save again, with a timeout."""

import inspect
import logging
import signal
import sys
import time
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import NoReturn

import numpy as np
from mpi4py import MPI

from galampi import exit_codes
from galampi.errors import USER_CODE_ERRORS
from galampi.gossip.averaging import Int64s
from galampi.gossip.mailbox_protocol import Stage
from galampi.gossip.waiting import EndStep
from galampi.results import open_run
from galampi.results.job_file import JobFile
from galampi.runtime.mpi_start import end_job
from galampi.runtime.stop_signals import StopSignals
from galampi.training.checkpoints.resume import resume_command
from galampi.training.checkpoints.save import save
from galampi.training.output.final_summary import Outcome, compute_outcome, read_returns
from galampi.training.output.recorder import report_evaluation
from galampi.training.rank import Rank

log = logging.getLogger(__name__)

_POLL_PERIOD_S = 0.01


def end(rank: Rank, signals: StopSignals) -> Outcome:
    """Save, drain the mailboxes, save again, and return the outcome. Collective over the ranks that respond.

    If some ranks stay silent, the others save and abort the job with `exit_codes.PARTIAL`.
    """
    comm, exchange, mailboxes = rank.comm, rank.exchange, rank.exchange.mailboxes
    elapsed_s = time.monotonic() - rank.counters.started_s
    # The drain averages once more, which brings the ranks closer than they are while they train.
    z_while_training = rank.learner.copy_shared_parameters()
    if signals.caught is not None:
        log.info("%s: saving", signals.caught.name)
    exchange.control.leave()
    # Save before waiting for any other rank.
    save(rank, exact=False)
    if rank.transitions is not None:
        rank.transitions.close()
    silent_after_s = 0.0 if rank.has_lost_rank else rank.silent_after_s
    steps = exchange.gossip.end(
        rank.learner.message,
        silent_after_s,
        lambda: (time.monotonic(), signals.caught_at_s),
        shares_progress=exchange.traits.one_policy,
    )
    while True:
        with rank.learner.policy.vector.local.hidden():
            if (step := next(steps, None)) is None:
                break
        if step is EndStep.WAIT:
            time.sleep(_POLL_PERIOD_S)
        elif step is EndStep.GIVE_UP:
            _end_without_silent_ranks(rank, mailboxes.stages)
        else:
            save(rank, exact=step is EndStep.SAVE)
            if rank.energy is not None:
                rank.writer.write_energy(rank.counters.job_time_s, rank.placement.hostname, rank.energy.counted_j())
            rank.writer.flush()
            if not (comm.rank == 0 and rank.job.evaluation.every_env_steps):
                rank.writer.close()
    have_all_saved = bool((mailboxes.stages == Stage.SAVED).all())
    exchange.close()
    if rank.pace is not None:
        rank.pace.close(comm)
    outcome = compute_outcome(rank, z_while_training, elapsed_s)
    # Not an assert statement, which `python -O` would skip.
    if have_all_saved and not abs(outcome.weights[2] - comm.size) < 1e-9 * comm.size:
        raise AssertionError(f"push-sum weights sum to {outcome.weights[2]}")
    if not comm.allreduce(rank.counters.has_learnt) and comm.rank == 0 and not outcome.failure:
        since = " since the resume" * bool(rank.start.num_restarts)
        advice = f"; {rank.job.learner.explain_no_steps()}" * (outcome.status == "finished")
        log.warning("no optimizer step has changed the policy%s%s", since, advice)
    rank.scoring.score_last_policy()
    if outcome.env_steps >= rank.job.total_env_steps:
        for evaluation in rank.scoring.evaluate_last_policy(outcome.env_steps, signals):
            report_evaluation(rank, evaluation)
    rank.writer.close()
    if comm.rank == 0:
        JobFile.set_status(rank.out, outcome.status)
    # A blocking barrier would keep the cores busy during the last evaluation.
    barrier = comm.Ibarrier()
    while not barrier.Test():
        time.sleep(_POLL_PERIOD_S / 10)
    returns = comm.bcast(read_returns(rank.out) if comm.rank == 0 else None)
    outcome = replace(outcome, **returns, evaluation=comm.bcast(rank.scoring.last_evaluation))
    try:
        rank.simulators.close()
    except USER_CODE_ERRORS as error:  # Everything is saved.
        log.warning("closing the simulators: %s: %s", type(error).__name__, error)
    return outcome


def _end_without_silent_ranks(rank: Rank, stages: Int64s) -> NoReturn:
    """End the job without waiting for the ranks that have not saved."""
    missing = np.flatnonzero(stages < Stage.SAVED)
    JobFile.set_status(rank.out, "partial", missing_ranks=missing.tolist())
    num_saved, num_ranks = rank.comm.size - len(missing), rank.comm.size
    silent = ", ".join(f"rank {each} on {rank.hostnames[each]} is silent" for each in missing.tolist())
    advice = f"resume with: {resume_command(rank.out, num_ranks)}"
    if open_run(rank.out).status == "failed":
        advice = "the run has failed: see the error above"
    print(
        f"galampi: ended with {num_saved} of {num_ranks} ranks: {silent}; the other ranks have saved; {advice}",
        file=sys.stderr,
        flush=True,
    )
    end_job(exit_codes.PARTIAL)
    raise AssertionError("a job of one rank has no others to wait for")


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
