"""Resume of a stored run: check that the job is compatible, and find the starting state of each rank.

Ranks save their checkpoints at different times, and a run may resume with another number of ranks. A rank that has left
the job keeps a checkpoint without parameters: its env steps count, and its results file continues if it rejoins.
"""

import logging
import re
import shlex
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
from mpi4py import MPI

from galampi.analysis.statistics import total
from galampi.environments.spaces.part_names import without_bounds
from galampi.errors import UserError
from galampi.gossip.averaging import Int64s
from galampi.gossip.methods import METHODS
from galampi.job import Job, are_equal, flatten_settings, load_job, parse_job, take_stored_settings
from galampi.job.earlier_releases import describe_migration
from galampi.policies.stored_policy import checkpoint_path, find_policy
from galampi.policies.trained_spaces import recover_parts
from galampi.results import JobFile, Position, Restart, load_checkpoint, open_run
from galampi.results.run_folder import job_file_in_sweep
from galampi.results.weighted_mean import WeightedMean
from galampi.runtime.errors_of_ranks import on_rank_0, raise_on_all_ranks
from galampi.training.checkpoints.checkpoint_set import finish_replacement, read_newest, saved_ranks

log = logging.getLogger(__name__)

_MAY_CHANGE = re.compile(
    r"name|total_env_steps|max_time_s|stop_at_return|device|precision|modules_folder"
    r"|environment\.(num_envs|vectorization|num_workers|own_process|\w+_folder|step_timeout_s|max_failures)"
    r"|learner\.(rollout_length|cut_last_rollout|learning_rate(_scaling|_schedule)?|entropy_coefficient(_schedule)?)"
    r"|gossip\.(topology|peers|repeatable|weight_floor|message|delay_updates|silent_after_s)"
    r"|(checkpoint|evaluation|record)\..*"
)
"""Settings that may change at a resume. Any other change would mix two jobs in one run."""
_PARAMETER_SETTINGS = (
    "network.",
    "learner.normalize_observations",
    "learner.normalize_small_images",
    "learner.center_images",
    "learner.amplify_faint_images",
    "learner.normalize_returns",
    "learner.center_rewards",
    "learner.variance_epsilon",
)
"""Settings, or tables of them, that define the contents of the parameter vector."""
_NOT_AVERAGED = ("constants", "objective_buffers", "optimizer_state", "soap_bases", "soap_square_avg")
_COUNTERS = ("update", "env_steps", "sent", "received", "skipped")
_ORIGIN = ("origin", "origin_environment", "origin_updates", "origin_env_steps")


@dataclass(kw_only=True)
class Start:
    """State from which one rank starts."""

    num_restarts: int = 0  # Resumes of the run, this one included.
    learner: dict[str, Any] | None = None  # None for random parameters.
    parts: str = ""  # Layout of the policy's observations and actions; '' to use the environment's layout.
    weight: float = 1.0  # Push-sum weight.
    step_scale: dict[str, Any] = field(default_factory=dict)  # Saved state of push-sum's `StepScale`.
    monitor: dict[str, Any] = field(default_factory=dict)  # Saved state of the `Scoring`.
    counters: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_COUNTERS, 0))  # For this rank only.
    position: Position | None = None  # Number of rows in the results file of this rank; None for a new file.
    time_s: float = 0.0  # Job time, the same on every rank.
    progress: Int64s = field(default_factory=lambda: np.zeros(1, dtype=np.int64))  # Env steps of every rank, [n].
    retired_env_steps: int = 0  # Env steps of ranks that have left the job.
    weights_restarted: bool = True  # Whether every push-sum weight is 1 again.
    num_ranks_changed: bool = False  # Whether the checkpoints were saved by another number of ranks.
    reason: str = ""  # Description of the resume, for the results file.
    changes: str = ""  # Changed settings, for the results file.
    origin: dict[str, str | int] = field(default_factory=dict)  # job.h5 attributes that describe the --from run.

    def total_env_steps(self, progress: Int64s) -> int:
        """Return the env steps of all ranks, including ranks that have left the job."""
        return int(progress.sum()) + self.retired_env_steps

    def is_finished(self, job: Job) -> bool:
        """Return whether the run has already reached the job's `total_env_steps` or `max_time_s`."""
        is_out_of_time = 0 < job.max_time_s <= self.time_s
        return is_out_of_time or self.total_env_steps(self.progress) >= job.total_env_steps

    @property
    def restart(self) -> Restart | None:
        """Record of the resume; None for a new results file."""
        if self.position is None:
            return None
        return Restart(
            update=self.counters["update"],
            time_s=self.time_s,
            reason=self.reason,
            weights_restarted=self.weights_restarted,
            changes=self.changes,
        )


def begin_run(
    job: Job, origin: Path | None, comm: MPI.Intracomm, checkpoint: int | Literal["best"] | None = None
) -> tuple[Job, Start]:
    """Return the job and the starting state of a new run. Collective over comm.

    With `origin`, the new run takes its network settings and parameters from that run. `checkpoint` selects a
    checkpoint of `origin` by update number, or the best; None selects the newest.
    """
    if origin is None:
        return job, Start(progress=np.zeros(comm.size, np.int64))
    return on_rank_0(comm, partial(_start_from_policy, job, origin, checkpoint, comm.size))


def _start_from_policy(
    job: Job, origin: Path, checkpoint: int | Literal["best"] | None, num_ranks: int
) -> tuple[Job, Start]:
    """Return a start with the mean parameters of another run, but not its optimizer, counters and push-sum weights."""
    policy = find_policy(origin, update=checkpoint)
    job = take_stored_settings(job, policy.job, _PARAMETER_SETTINGS)
    own, stored = flatten_settings(job), flatten_settings(policy.job)
    for key, value in own.items():
        if key.startswith(_PARAMETER_SETTINGS) and stored.get(key) != value:
            raise UserError(
                f"{origin}: its {key} is {stored.get(key)!r}; this job's is {value!r}: its policy does not fit"
            )
    values = str(origin), policy.job.environment.id, max(policy.updates), policy.env_steps
    return job, Start(
        learner={"z": policy.z} | ({} if policy.constants is None else {"constants": policy.constants}),
        # A policy that learns on can adapt to other bounds.
        parts=without_bounds(policy.parts or _recover_parts(job, policy.job)),
        progress=np.zeros(num_ranks, np.int64),
        origin=dict(zip(_ORIGIN, values, strict=True)),
    )


def _recover_parts(job: Job, origin: Job) -> str:
    """Read the order of an old run's observation keys from its environment; '' if the new job has the same one."""
    creation: Any = {"modules_folder": True, "environment": {"id", "kwargs", "wrappers"}}
    if job.model_dump(include=creation) == origin.model_dump(include=creation):
        return ""
    # Without a modules_folder of its own, the new job would later reuse the modules imported from the origin's.
    return recover_parts(origin if job.modules_folder else origin.model_copy(update={"modules_folder": ""}))


def resume_run(job: Job, out: Path, comm: MPI.Intracomm) -> tuple[Job, Start]:
    """Find the starting state of each rank. Collective over comm; each rank reads some of the checkpoints.

    With the same number of ranks, each resumes from its own newest undamaged checkpoint. If all were saved after the
    last messages had arrived, the push-sum weights are kept; otherwise every weight is 1 again. With another number of
    ranks, each starts from the mean of all parameters, weighted by push-sum weight.

    Returns:
        The job, in which settings that were not given have their stored values, and this rank's starting state.
    """
    num_ranks = comm.size
    job, start, saved, num_old = on_rank_0(comm, partial(_read_job, job, out))
    own_part: dict[int, tuple[Path, dict[str, Any]]] = {}
    with raise_on_all_ranks(comm):
        own_part = {rank: read_newest(out, rank) for rank in saved[comm.rank :: num_ranks]}
    found = dict(sorted(item for part in comm.allgather(own_part) for item in part.items()))
    states = {rank: state for rank, (_, state) in found.items()}
    num_old = max((state["num_ranks"] for state in states.values()), default=num_old)
    if missing := sorted({*range(num_old)} - {*states}):
        raise UserError(
            f"{checkpoint_path(out, missing[0])}: missing, and {len(missing)} of {num_old} ranks have no checkpoint; "
            "restore it, or start from the beginning with --resume=anew, which keeps the old files"
        )
    if not METHODS[job.gossip.method].trains_one_policy and num_old != num_ranks:
        raise UserError(
            f"{out}: its {num_old} ranks never exchanged parameters (gossip.method is 'none'), so there is no mean for "
            f"{num_ranks} ranks to start from; resume it on {num_old}"
        )
    start.num_ranks_changed = num_old != num_ranks
    active_states = [states[rank] for rank in range(num_old)]
    is_drained = (
        all(state["exact"] for state in active_states) and len({state["num_restarts"] for state in active_states}) == 1
    )
    start.weights_restarted = start.num_ranks_changed or not is_drained
    start.reason = "resumed from checkpoints saved " + ("after a drain" if is_drained else "with messages in flight")
    if start.num_ranks_changed:
        start.reason = f"resumed on {num_ranks} ranks instead of {num_old}, each from the weighted mean"
    if damaged := [str(rank) for rank, (path, _) in found.items() if path != checkpoint_path(out, rank)]:
        start.reason += f"; previous checkpoint used for rank {', '.join(damaged)}: the newest is missing or damaged"
    start.time_s = max(state["time_s"] for state in states.values())
    env_steps = {rank: state["counters"]["env_steps"] for rank, state in states.items()}
    start.progress = np.array([env_steps.pop(rank, 0) for rank in range(num_ranks)], dtype=np.int64)
    start.retired_env_steps = sum(env_steps.values())
    if comm.rank in states:
        own = states[comm.rank]
        start.counters, start.position = own["counters"], Position(**own["position"])
        start.monitor = own.get("monitor", {})
        if not start.weights_restarted:
            start.weight = own["weight"]
        if not start.num_ranks_changed:
            start.step_scale = own.get("step_scale", {})
    if comm.rank >= num_old:
        # Start at the highest update number, so that checkpoints kept for one update are from about the same time.
        start.counters["update"] = max(state["counters"]["update"] for state in states.values())
    if comm.rank == 0 and not start.is_finished(job):
        done = start.total_env_steps(start.progress)
        lost = max(total(open_run(out), "env_steps") - done, 0)
        log.info("continuing from env step %s; %s env steps after the checkpoints were lost", f"{done:,}", f"{lost:,}")
    if start.num_ranks_changed:
        start.learner = _compute_weighted_mean([found[rank][0] for rank in range(num_old)], comm)
    else:
        with raise_on_all_ranks(comm):
            start.learner = load_checkpoint(found[comm.rank][0])["learner"]
    return job, start


def _read_job(job: Job, out: Path) -> tuple[Job, Start, list[int], int]:
    """Read job.h5 and list the checkpoints. Local, on rank 0.

    Returns:
        The job completed by the stored settings, a `Start` with the fields that job.h5 holds, the ranks that have a
        checkpoint, and the number of ranks in job.h5.
    """
    finish_replacement(out / "checkpoint")
    run = open_run(out)
    stored = parse_job(run.job_toml, f"{out}/job.h5")
    job = take_stored_settings(job, stored)
    if migration := describe_migration(run.job_toml):
        log.warning("%s: %s", out, migration)
    start = Start(
        num_restarts=int(run.attributes["num_restarts"]) + 1,
        parts=run.attributes.get("environment_parts", ""),
        changes=describe_changes(stored, job, out),
        origin={key: run.attributes[key] for key in _ORIGIN if key in run.attributes},
    )
    return job, start, saved_ranks(out), run.num_ranks


def resume_command(out: Path, num_ranks: int) -> str:
    """Return the command that continues a run."""
    return (
        f"{f'mpirun -n {num_ranks} ' * (num_ranks > 1)}python -m galampi train --out {shlex.quote(str(out))} --resume"
    )


def end_without_training(job: Job, out: Path, start: Start) -> None:
    """End the resume of a run that has used up the budget of `job`. Local, on rank 0.

    The run is finished only if it has used up its own budget too: the stored one, or that of its sweep.
    """
    run, job_file = open_run(out), job_file_in_sweep(out)
    if start.is_finished(load_job(job_file) if job_file else parse_job(run.job_toml, f"{out}/job.h5")):
        # A kill after the last checkpoint leaves the status `running`.
        JobFile.set_status(out, "finished")
        return
    env_steps = start.total_env_steps(start.progress)
    used = f"{start.time_s:.1f} s are used, and max_time_s is {job.max_time_s:g}"
    if env_steps >= job.total_env_steps:
        used = f"{env_steps:,} env steps are done, and total_env_steps is {job.total_env_steps:,}"
    log.warning("%s: nothing to train: %s; the status stays %s", out, used, run.status)


def describe_changes(stored: Job, job: Job, out: Path) -> str:
    """Return the changed settings with their old and new values; raise UserError if one may not change."""
    old, new = flatten_settings(stored), flatten_settings(job)
    changed = [key for key in {**new, **old} if not are_equal(old.get(key), new.get(key))]
    for key in changed:
        if not _MAY_CHANGE.fullmatch(key):
            raise UserError(
                f"{out}: {key} was {old.get(key)!r} and would be {new.get(key)!r}; it cannot change within a run: "
                "start a new run with another --out"
            )
    return "; ".join(f"{key} {old.get(key)!r} -> {new.get(key)!r}" for key in changed)


def _compute_weighted_mean(paths: list[Path], comm: MPI.Intracomm) -> dict[str, Any]:
    """Return a learner state that averages the float32 arrays of checkpoints by their push-sum weights.

    The arrays `_NOT_AVERAGED` are copied from one rank. Each rank reads some of the checkpoints, and all ranks get
    a bitwise identical result. Collective over comm.
    """
    mean, copied = WeightedMean(), dict[str, Any]()
    with raise_on_all_ranks(comm):
        for path in paths[comm.rank :: comm.size]:
            state = load_checkpoint(path)
            mean += WeightedMean.of(state["learner"], state["weight"])
            copied = {key: value for key, value in state["learner"].items() if key in _NOT_AVERAGED}
    # Rank 0 has read at least one checkpoint.
    learner: dict[str, Any] = comm.allreduce(mean).result() | comm.bcast(copied)
    return learner
