"""The end of a job: save, drain, save again, and sum up the results, without waiting for lost ranks forever."""

import logging
import math
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, NoReturn, cast

import numpy as np
from mpi4py import MPI

from galampi.analysis.diagnosis import diagnose
from galampi.analysis.mean_returns import mean_of_newest
from galampi.errors import USER_CODE_ERRORS, ResultsError
from galampi.gossip import Stage
from galampi.gossip.averaging import Int64s
from galampi.gossip.end_timeout import EndStep
from galampi.job import parse_job
from galampi.policies.stored_policy import BEST, checkpoint_path
from galampi.results import JobFile, Run, load_checkpoint, open_run
from galampi.runtime.format_return import describe_score, format_return, plural
from galampi.runtime.placement import end_job
from galampi.runtime.signals import StopSignals
from galampi.training.best_policy import TRAINING
from galampi.training.display import explain_missing_return
from galampi.training.rank import Rank
from galampi.training.save_checkpoints import save

log = logging.getLogger(__name__)

PARTIAL_CODE = 4
"""Exit code of a job that ended without some of its ranks."""
_POLL_PERIOD_S = 0.01


@dataclass(frozen=True)
class Outcome:
    """Results of a run, the same on every rank."""

    status: str  # `finished`, `stopped` or `failed`.
    env_steps: int  # Env steps of all ranks, resumed ones included.
    steps_per_s: float  # Env steps per second of all ranks since this start of the run.
    mean_return: float  # Mean return of the last 100 episodes of all ranks; NaN if none has ended.
    messages: int  # Messages sent by all ranks.
    weights: tuple[float, float, float]  # Minimum, maximum and sum of the push-sum weights after the drain.
    effective_step: float  # Distance that the ensemble moved since this start, relative to its unscaled steps.
    distance: float  # Maximum distance of a rank's parameters to the mean of all, before the drain.
    relative_distance: float  # `distance` divided by the norm of the mean.
    failure: str  # Reason for the failure; empty if the run did not fail.
    signal: str = ""  # Name of a signal that a rank has caught, such as `SIGINT` for Ctrl-C; empty if none has.


def end(rank: Rank, signals: StopSignals) -> Outcome:
    """Save, drain, save again and sum up. Collective over the ranks that answer.

    If some do not answer, the others save, and the job ends with `PARTIAL_CODE` instead of returning.
    """
    comm, exchange, mailboxes = rank.comm, rank.exchange, rank.exchange.mailboxes
    elapsed_s = time.monotonic() - rank.started_s
    # The drain averages once more, which brings the ranks closer than they are while they train.
    z_while_training = rank.learner.parameters.copy()
    if signals.caught is not None:
        log.info("%s: saving", signals.caught.name)
    mailboxes.announce(Stage.SAVING)
    # Save before waiting for any other rank.
    save(rank, exact=False)
    shares_progress = exchange.trains_one_policy
    if not shares_progress and comm.rank == 0 and (mailboxes.stages == Stage.TRAINING)[1:].any():
        log.info("rank 0 has finished its part, and waits for the other ranks to finish theirs")
    silent_after_s = 0.0 if rank.lost_rank else rank.silent_after_s
    for step in exchange.gossip.end(
        rank.learner.message,
        silent_after_s,
        lambda: (time.monotonic(), signals.caught_at_s),
        shares_progress=shares_progress,
    ):
        if step is EndStep.WAIT:
            time.sleep(_POLL_PERIOD_S)
        elif step is EndStep.GIVE_UP:
            _end_without_some(rank, mailboxes.stages)
        else:
            save(rank, exact=step is EndStep.SAVE)
            if rank.energy is not None:
                rank.writer.write_energy(rank.job_time_s, rank.placement.hostname, rank.energy.counted_j())
            rank.writer.flush()
            if not (comm.rank == 0 and rank.job.evaluation.every_env_steps):
                rank.writer.close()
    is_whole = bool((mailboxes.stages == Stage.SAVED).all())
    mailboxes.free()
    outcome = sum_up(rank, z_while_training, elapsed_s)
    # No assert, so that it is checked under `python -O` too.
    if is_whole and not abs(outcome.weights[2] - comm.size) < 1e-9 * comm.size:
        raise AssertionError(f"push-sum weights sum to {outcome.weights[2]}")
    if outcome.env_steps >= rank.job.total_env_steps:
        rank.monitor.evaluate_last_policy(outcome.env_steps)
    rank.writer.close()
    if comm.rank == 0:
        JobFile.set_status(rank.out, outcome.status)
    # A blocking barrier would keep the cores busy during the last evaluation.
    barrier = comm.Ibarrier()
    while not barrier.Test():
        time.sleep(_POLL_PERIOD_S / 10)
    try:
        rank.simulators.close()
    except USER_CODE_ERRORS as error:  # Everything is saved.
        log.warning("closing the simulators: %s: %s", type(error).__name__, error)
    return outcome


def _end_without_some(rank: Rank, stages: Int64s) -> NoReturn:
    """End the job without waiting for the ranks that have not saved."""
    missing = np.flatnonzero(stages < Stage.SAVED)
    JobFile.set_status(rank.out, "partial", missing_ranks=missing.tolist())
    num_saved, num_ranks = rank.comm.size - len(missing), rank.comm.size
    silent = ", ".join(rank.silence.describe(int(each)) for each in missing)
    advice = f"go on with: mpirun -n {num_ranks} python -m galampi train --out {rank.out} --resume"
    if open_run(rank.out).status == "failed":
        advice = "the run has failed: see the error above"
    print(
        f"galampi: ended with {num_saved} of {num_ranks} ranks: {silent}; what the others have is saved; {advice}",
        file=sys.stderr,
        flush=True,
    )
    end_job(PARTIAL_CODE)
    raise AssertionError("a job of one rank has no others to wait for")


def sum_up(rank: Rank, z_while_training: np.ndarray, elapsed_s: float) -> Outcome:
    """Compute the outcome of the job, on rank 0, and return it on all. Collective over comm.

    `z_while_training`, [P], are the parameters of this rank at the end of its training, which took `elapsed_s`.
    """
    comm, start, mixing, job = rank.comm, rank.start, rank.exchange.gossip.mixing, rank.job
    mean = z_while_training / comm.size
    comm.Allreduce(MPI.IN_PLACE, mean)
    failure = rank.last_failure if rank.has_hung else ""
    if rank.fails_too_often:
        failure = (
            f"simulators of rank {comm.rank} have raised {rank.num_failures} times, and environment.max_failures is "
            f"{job.environment.max_failures}; the last time: {rank.last_failure}"
        )
    is_out_of_time = 0 < job.max_time_s <= start.time_s + elapsed_s
    results = comm.gather(
        {
            "env_steps": rank.env_steps,
            "updates": rank.update - start.counters["update"],
            "sent": int(rank.counts["sent"]),
            "weight": mixing.weight,
            "moved": mixing.weight * mixing.moved / rank.learner.num_steps,
            "distance": float(np.linalg.norm(z_while_training - mean)),
            # Without exchange each rank ends by itself, and at once if it was resumed after its part was done.
            "elapsed_s": elapsed_s,
            "is_over": is_out_of_time or rank.monitor.has_reached_goal,
            "returns": list(rank.returns),
            "failure": failure,
            "signal": rank.signals.caught.name if rank.signals.caught else "",
        }
    )
    outcome = None
    if results is not None:
        per_rank: dict[str, list[Any]] = {name: [each[name] for each in results] for name in results[0]}
        env_steps = start.total_env_steps(np.array(per_rank["env_steps"]))
        # A signal may come during the last update, and to another rank.
        is_finished = env_steps >= job.total_env_steps or any(per_rank["is_over"])
        failure = next(filter(None, per_rank["failure"]), "")
        weights, num_updates, distance = per_rank["weight"], sum(per_rank["updates"]), max(per_rank["distance"])
        outcome = Outcome(
            status="failed" if failure else "finished" if is_finished else "stopped",
            failure=failure,
            signal=next(filter(None, per_rank["signal"]), ""),
            env_steps=env_steps,
            steps_per_s=(env_steps - start.total_env_steps(start.progress)) / max(per_rank["elapsed_s"]),
            mean_return=mean_of_newest(chain(*per_rank["returns"])),
            messages=sum(per_rank["sent"]),
            weights=(min(weights), max(weights), sum(weights)),
            effective_step=sum(per_rank["moved"]) / num_updates if num_updates else math.nan,
            distance=distance,
            relative_distance=distance / float(np.linalg.norm(mean)),
        )
    return cast("Outcome", comm.bcast(outcome))


def describe_outcome(out: Path, outcome: Outcome) -> str:
    """Return the results of a run, and the reason why it does not learn if its files show one."""
    run = open_run(out)
    job = parse_job(run.job_toml, f"{out}/job.h5")
    low, high, total = outcome.weights
    frames = f"; one is {job.environment.frame_skip} emulator frames" if job.environment.is_atari else ""
    score = describe_score(is_game=job.environment.is_atari, in_wrappers=bool(job.environment.wrappers))
    mean_return = f"{format_return(outcome.mean_return)} (last 100 episodes, {score})"
    if math.isnan(outcome.mean_return):
        mean_return = f"- ({explain_missing_return(job.environment)})"
    lines = [
        f"{outcome.status}: {out}",
        f"  env steps         {outcome.env_steps:,} ({outcome.steps_per_s:,.0f} a second{frames})",
        f"  mean return       {mean_return}",
        *_describe_judgements(run),
        f"  gossip messages   {outcome.messages:,}",
        f"  push-sum weights  {low:.3f} to {high:.3f}, sum {total:.9g} of {run.num_ranks}",
        f"  effective step    {outcome.effective_step:.3f} of the learning rate",
        f"  distance          {outcome.distance:.3g} at the end (farthest rank to the mean; "
        f"{100 * outcome.relative_distance:.3g}% of the parameters' norm)",
    ]
    if reason := diagnose(run, job):
        lines.append(f"  does not learn    {reason}; see docs/learning.md")
    return "\n".join(lines)


def _describe_judgements(run: Run) -> Iterator[str]:
    """Yield a line on the newest evaluation, and one on the best policy, if there are any."""
    if (table := run.ranks[0].evaluations).num_rows:
        last = {name: values.item() for name, values in table.read(start=-1).items()}
        about = f"{plural(last['num_episodes'], 'fresh episode')}, after {last['job_env_steps']:,} env steps"
        yield f"  last evaluation   {format_return(last['mean_return'])} ({about})"
    with suppress(ResultsError, KeyError):  # There is none, or an earlier release has saved it.
        best = load_checkpoint(checkpoint_path(run.path, 0, BEST), without=("learner",))
        episodes = plural(best["num_episodes"], "episode" if best["criterion"] == TRAINING else "fresh episode")
        about = f"{episodes}, after {best['counters']['env_steps']:,} env steps"
        yield f"  best policy       {format_return(best['mean_return'])} ({about})"
