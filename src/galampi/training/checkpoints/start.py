"""State from which a rank starts: in a new run, from another run's policy, or at a resume."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from galampi.gossip.averaging import Int64s
from galampi.job import Job
from galampi.results.writer import Position, Restart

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
