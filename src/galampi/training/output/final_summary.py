"""The outcome of a run: gather it from all ranks, and format the summary that `train` prints."""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

from galampi.analysis.controller_verdict import describe_verdict
from galampi.analysis.diagnosis import diagnose, read_forecasts
from galampi.analysis.mean_returns import describe_tasks, episodes, last_reward
from galampi.analysis.steps_and_times import count_failures
from galampi.analysis.text_format import format_number
from galampi.errors import ResultsError
from galampi.job import Job, parse_job
from galampi.job.atari_protocol import describe_score
from galampi.results import Run, open_run
from galampi.results.best_policy_file import count_evaluation_env_steps, read_best
from galampi.results.evaluation import Scores
from galampi.results.schema import EvaluationRow
from galampi.runtime.format_numbers import format_return, format_speed, plural
from galampi.training.checkpoints.resume import resume_command
from galampi.training.monitor.best_policy import TRAINING
from galampi.training.rank import Rank


@dataclass(frozen=True)
class Outcome:
    """Results of a run, the same on every rank."""

    status: str  # `finished`, `stopped` or `failed`.
    env_steps: int  # Env steps of all ranks, resumed ones included.
    steps_per_s: float  # Env steps per second of all ranks since the last start or resume.
    mean_return: float  # Mean return of the recent episodes of all ranks; NaN if none has ended.
    messages: int  # Messages sent by all ranks.
    weights: tuple[float, float, float]  # Minimum, maximum and sum of the push-sum weights after the drain.
    effective_step: float  # Fraction of the optimizer steps by which the mean parameters moved; 1 is the full step.
    distance: float  # Maximum distance of a rank's parameters to the mean of all, before the drain.
    relative_distance: float  # `distance` divided by the norm of the mean.
    failure: str  # Reason for the failure; empty if the run did not fail.
    signal: str = ""  # Name of a signal that a rank has caught, such as `SIGINT` for Ctrl-C; empty if none has.
    evaluation: EvaluationRow | None = None  # Newest evaluation since the last start or resume.
    task_returns: dict[str, float] = field(default_factory=dict)  # Of each task; `mean_return` is then their mean.


def compute_outcome(rank: Rank, z_while_training: np.ndarray, elapsed_s: float) -> Outcome:
    """Gather the results of all ranks, and return the same outcome on each. Collective over comm.

    The outcome lacks its returns, which `read_returns` gives once all ranks have closed their files.

    Args:
        rank: This rank.
        z_while_training: Its parameters before the drain, [P].
        elapsed_s: Its training time since the last start or resume.
    """
    comm, start, mixing, job = rank.comm, rank.start, rank.exchange.gossip.mixing, rank.job
    mean, weight = z_while_training / comm.size, mixing.weight
    comm.Allreduce(MPI.IN_PLACE, mean)
    distance = comm.allreduce(float(np.linalg.norm(z_while_training - mean)), MPI.MAX)
    env_steps = comm.allreduce(rank.counters.env_steps) + start.retired_env_steps
    num_steps = comm.allreduce(rank.counters.num_optimizer_steps)
    # A run that has reached its end is finished, even if a rank caught a signal during the last update.
    is_over = 0 < job.max_time_s <= start.time_s + elapsed_s or rank.scoring.has_reached_goal
    is_finished = comm.allreduce(is_over, MPI.LOR) or env_steps >= job.total_env_steps
    failure = comm.allreduce(rank.failure, _first_text)
    return Outcome(
        status="failed" if failure else "finished" if is_finished else "stopped",
        failure=failure,
        signal=comm.allreduce(rank.signals.caught.name if rank.signals.caught else "", _first_text),
        env_steps=env_steps,
        # Times differ with gossip.method "none": each rank stops alone, at once if it had finished before a resume.
        steps_per_s=(env_steps - start.env_steps) / comm.allreduce(elapsed_s, MPI.MAX),
        mean_return=math.nan,
        messages=comm.allreduce(int(rank.counters.message_counts["sent"])),
        weights=(comm.allreduce(weight, MPI.MIN), comm.allreduce(weight, MPI.MAX), comm.allreduce(weight)),
        effective_step=comm.allreduce(weight * mixing.moved) / num_steps if num_steps else math.nan,
        distance=distance,
        relative_distance=distance / float(np.linalg.norm(mean)),
    )


def read_returns(out: Path) -> dict[str, Any]:
    """Return `mean_return` and `task_returns` of an `Outcome` from a run's files; nothing if they cannot be read."""
    with suppress(ResultsError):  # Everything is saved, so the run must not count as failed.
        ended = episodes(open_run(out))
        return {"mean_return": ended.mean_return, "task_returns": ended.task_returns}
    return {}


def _first_text(first: str, second: str) -> str:
    return first or second


def describe_outcome(out: Path, outcome: Outcome) -> str:
    """Return the summary that `train` prints, with any diagnosis."""
    run = open_run(out)
    job = parse_job(run.job_toml, f"{out}/job.h5")
    low, high, total = outcome.weights
    frames = f"; one env step is {job.environment.frame_skip} emulator frames" if job.environment.is_atari else ""
    score = describe_score(job.environment)
    ended = episodes(run)
    count, ages = plural(len(ended.recent), "episode"), ended.describe_ages(outcome.env_steps)
    count = f"{count}, each task weighs the same" if outcome.task_returns else count
    mean_return = f"{format_return(outcome.mean_return)}{ages.get('', '')} (last {count}, {score})"
    if math.isnan(outcome.mean_return):
        has_some = not all(map(math.isnan, outcome.task_returns.values()))
        mean_return = "- (some tasks have no episode yet)" if has_some else "- (no episode has ended)"
    speed = format_speed(outcome.steps_per_s).replace("steps/s", "a second")
    lines = [
        f"{outcome.status}: {out}",
        f"  env steps         {outcome.env_steps:,} ({speed}{frames})",
        f"  mean return       {mean_return}",
        *_describe_by_task(Scores(outcome.mean_return, outcome.task_returns), ages),
        *_describe_evaluation_and_best(run, job),
    ]
    if math.isnan(outcome.mean_return) and not math.isnan(reward := last_reward(run.ranks)):
        lines.append(f"  mean reward       {format_return(reward)} (of an env step, in the last updates)")
    if num_failures := count_failures(run.all_ranks):
        lines.append(f"  failures          {num_failures:,} of simulators; see /failures in rank-*.h5")
    exchange = [
        f"  gossip messages   {outcome.messages:,}",
        f"  push-sum weights  {low:.3f} to {high:.3f}, sum {total:.9g} of {run.num_ranks}",
        f"  effective step    {format_number(outcome.effective_step, '.3f')} of the learning rate",
        f"  distance          {outcome.distance:.3g} at the end (farthest rank to the mean; "
        f"{100 * outcome.relative_distance:.3g}% of the parameters' norm)",
    ]
    lines += exchange[0 if job.gossip.traits.gossips else 2 :] if run.num_ranks > 1 else []
    if outcome.status == "stopped":
        lines.append(f"  continue with     {resume_command(out, run.num_ranks)}")
    if forecasts := read_forecasts(run):
        lines.append(f"  forecasts         {forecasts.describe()}")
    if reason := diagnose(run, job):
        lines.append(f"  diagnosis         {reason}; see docs/troubleshooting.md")
    if env_steps := count_evaluation_env_steps(run):
        lines.append(f"  evaluation cost   {env_steps:,} env steps, beside those of training")
    if job.environment.controller:
        lines += (f"  {'' if k else 'verdict':18}{sentence}" for k, sentence in enumerate(describe_verdict(run)))
    return "\n".join(lines)


def _describe_by_task(scores: Scores, ages: Mapping[str, str] = {}) -> Iterator[str]:
    for title, returns in (("by task", scores.task_returns), ("held out", scores.held_out_returns)):
        if returns:
            yield f"    {title:16}{describe_tasks(returns, ages=ages)}"


def _describe_evaluation_and_best(run: Run, job: Job) -> Iterator[str]:
    """Yield a line on the newest evaluation, and one on the best policy, if there are any."""
    if (table := run.ranks[0].evaluations).num_rows:
        last = {name: values.item() for name, values in table.read(start=-1).items()}
        about = f"{plural(last['num_episodes'], 'episode')}, after {last['job_env_steps']:,} env steps"
        about += ", by the policy of rank 0 alone" * bool(run.task_names and not job.gossip.traits.one_policy)
        about += f"; {last['num_failed']} more failed" * (last["num_failed"] > 0)
        yield f"  last evaluation   {format_return(last['mean_return'])} ({about})"
        yield from _describe_by_task(Scores.from_columns(last, run.task_names))
    with suppress(KeyError):  # No best policy exists, or an earlier release saved it without these keys.
        best = read_best(run)
        age = "your controller" if best.get("is_controller") else f"after {best['counters']['env_steps']:,} env steps"
        last_updates = run.ranks[0].updates.read("update", start=-1)["update"]
        if best["criterion"] == TRAINING and (best["counters"]["update"] >= last_updates).all():
            yield "  best policy       the last one"
            return
        about = f"{plural(best['num_episodes'], 'episode')}, {age}" if best["num_episodes"] else age
        yield f"  best policy       {format_return(best['mean_return'])} ({about})"
