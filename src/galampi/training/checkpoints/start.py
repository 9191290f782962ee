"""State from which a rank starts, and that of a new run: random parameters, or another run's policy (--from)."""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

from galampi.environments.spaces.match_policy_spaces import without_bounds
from galampi.errors import UserError
from galampi.gossip.averaging import Int64s
from galampi.job import Job, Tag, changed_settings, is_among, tagged_settings, take_stored_settings
from galampi.job.user_modules import named_modules
from galampi.policies.stored_policy import Checkpoint, find_policy
from galampi.policies.trained_spaces import recover_parts
from galampi.results.writer import Position, Restart
from galampi.runtime.errors_of_ranks import on_rank_0

log = logging.getLogger(__name__)

ORIGIN_ATTRIBUTES = ("origin", "origin_environment", "origin_updates", "origin_env_steps")
"""Attributes of job.h5 that describe the run of --from."""
_COUNTERS = ("update", "env_steps", "sent", "received", "skipped")


@dataclass(kw_only=True)
class Start:
    """State from which one rank starts; the defaults are those of a new run."""

    counters: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_COUNTERS, 0))
    weight: float = 1.0  # Push-sum weight.
    step_scale: dict[str, Any] = field(default_factory=dict)  # Saved state of push-sum's `StepScale`.
    monitor: dict[str, Any] = field(default_factory=dict)  # Saved state of the `Scoring`.
    position: Position | None = None  # Number of rows in the results file; None for a new file.
    restart: Restart | None = None  # Record of the resume; None for a new file.
    learner: dict[str, Any] | None = None  # None for random parameters.
    learner_of_task: dict[str, Any] | None = None  # State with the local parameters, if `learner` is a mean.
    parts: str = ""  # Layout of the policy's observations and actions; '' to use the environment's layout.
    origin: dict[str, str | int] = field(default_factory=dict)  # Values of `ORIGIN_ATTRIBUTES`.
    origin_modules: Sequence[str] | None = None  # Recorded modules of that run; None if it had another task.
    num_restarts: int = 0  # Resumes of the run, this one included.
    num_ranks_changed: bool = False  # Whether the checkpoints were saved by another number of ranks.
    time_s: float = 0.0  # Job time, the same on every rank.
    progress: Int64s = field(default_factory=lambda: np.zeros(1, dtype=np.int64))  # Env steps of every rank, [n].
    retired_env_steps: int = 0  # Env steps of ranks that have left the job.
    unlearnt_env_steps: int = 0  # Env steps of all ranks after their checkpoints, whose transitions were stored.

    @property
    def env_steps(self) -> int:
        """Env steps of all ranks, including ranks that have left the job."""
        return int(self.progress.sum()) + self.retired_env_steps

    def is_finished(self, job: Job) -> bool:
        """Return whether the run has already reached the job's `total_env_steps` or `max_time_s`."""
        return 0 < job.max_time_s <= self.time_s or self.env_steps >= job.total_env_steps


def begin_run(
    job: Job, origin: Path | None, comm: MPI.Intracomm, checkpoint: Checkpoint | None = None
) -> tuple[Job, Start]:
    """Return the job and the starting state of a new run. Collective over comm.

    With `origin`, the new run takes that run's policy, and the settings that define it. `checkpoint` selects a
    checkpoint of `origin` as in `find_policy`.
    """
    if origin is None:
        return job, Start(progress=np.zeros(comm.size, np.int64))
    return on_rank_0(comm, partial(_start_from_policy, job, origin, checkpoint, comm.size))


def _start_from_policy(job: Job, origin: Path, checkpoint: Checkpoint | None, num_ranks: int) -> tuple[Job, Start]:
    """Return a start with the mean parameters of another run, but not its optimizer, counters and push-sum weights."""
    policy = find_policy(origin, update=checkpoint)
    if not policy.has_common_policy:
        raise UserError(f"{origin}: its ranks never exchanged parameters, so it has no single policy to start from")
    if checkpoint is None and policy.verdict_note:
        log.info("%s: %s", origin, policy.verdict_note)
    keys = tagged_settings(Tag.POLICY, type(job.learner))
    job = take_stored_settings(job.learner.with_network_defaults(job), policy.job, keys)
    if not job.modules_folder and any(named_modules(job)):
        job = job.model_copy(update={"modules_folder": policy.job.modules_folder})
    changed = changed_settings(policy.job, job)
    for key, (before, value) in changed.items():
        # Another learner may lack a setting; its policy then has the default.
        if is_among(key, keys) and not (before is None and key.startswith("learner.")):
            raise UserError(f"{origin}: its {key} is {before!r}; this job's is {value!r}: its policy does not fit")
    if job.environment.observe_task and (names := policy.job.environment.task_names) != job.environment.task_names:
        raise UserError(
            f"{origin}: its policy observes which of the tasks {list(names)} it is in; this job's are "
            f"{list(job.environment.task_names)}: they must have the same names, in the same order"
        )
    of_task = tagged_settings(Tag.TASK)
    values = str(origin), policy.job.environment.id, max(policy.updates), policy.env_steps
    return job, Start(
        learner={"z": policy.z} | ({} if policy.constants is None else {"constants": policy.constants}),
        # A policy that learns on can adapt to other bounds.
        parts=without_bounds(policy.parts or _recover_parts(job, policy.job)),
        progress=np.zeros(num_ranks, np.int64),
        origin=dict(zip(ORIGIN_ATTRIBUTES, values, strict=True)),
        origin_modules=None if any(is_among(key, of_task) for key in changed) else policy.modules,
    )


def _recover_parts(job: Job, origin: Job) -> str:
    """Read the order of an old run's observation keys from its environment; '' if the new job has the same one."""
    creation: Any = {"modules_folder": True, "environment": {"id", "kwargs", "tasks", "wrappers"}}
    if job.model_dump(include=creation) == origin.model_dump(include=creation):
        return ""
    # Without a modules_folder of its own, the new job would later reuse the modules imported from the origin's.
    return recover_parts(origin if job.modules_folder else origin.model_copy(update={"modules_folder": ""}))
