"""How far a rank has come: its updates, env steps, job time and last returns."""

import time
from itertools import chain
from operator import itemgetter

import numpy as np

from galampi.analysis.mean_returns import WINDOW_EPISODES, LastEpisodes
from galampi.gossip.exchange import Exchange
from galampi.job import Job
from galampi.training.checkpoints.start import Start

_UPDATES_PER_DOUBLING = 16
"""Rollouts double after 32, 48, 64, ... updates; see `learner.rollout_doublings`."""


class Counters:
    """Counts of one rank, across resumes unless stated otherwise.

    Attributes:
        rank: Number of the rank.
        update: Updates of this rank.
        env_steps: Env steps of this rank.
        num_optimizer_steps: Optimizer steps since the last start or resume.
        has_learnt: Whether one of these steps has changed the policy.
        episodes: Job time and return of the last 100 episodes of each task.
        started_s, started_cpu_s: Monotonic time and processor time of the last start or resume.
    """

    def __init__(self, job: Job, start: Start, exchange: Exchange, rank: int) -> None:
        self._job, self._start, self._exchange, self.rank = job, start, exchange, rank
        self.update, self.env_steps = start.counters["update"], start.counters["env_steps"]
        self.num_optimizer_steps, self.has_learnt, self._plan = 0, False, job.rollouts
        self.episodes = LastEpisodes()
        self.start_clock()

    def start_clock(self) -> None:
        """Start to count job time and processor time."""
        self.started_s, self.started_cpu_s = time.monotonic(), time.process_time()

    def count_update(self, num_env_steps: int) -> None:
        """Count an update and the env steps of its rollout."""
        self.update += 1
        self.env_steps += num_env_steps
        self._exchange.control.count(self.env_steps)

    @property
    def job_time_s(self) -> float:
        """Training time of the run."""
        return self._start.time_s + time.monotonic() - self.started_s

    @property
    def is_out_of_time(self) -> bool:
        """Whether the run has reached `max_time_s`."""
        return 0 < self._job.max_time_s <= self.job_time_s

    @property
    def fraction_done(self) -> float:
        """Fraction of `total_env_steps` that is done, as far as this rank knows, in [0, 1]."""
        done, total = self._exchange.control.budget(self._job.total_env_steps, self._start.retired_env_steps)
        return min(1.0, done / total)

    @property
    def env_steps_left(self) -> int:
        """Env steps by which this rank would finish the job, as far as it knows."""
        done, total = self._exchange.control.budget(self._job.total_env_steps, self._start.retired_env_steps)
        return total - done

    @property
    def job_env_steps(self) -> int:
        """Env steps of all ranks, as far as this rank knows."""
        return round(self.fraction_done * self._job.total_env_steps)

    @property
    def rollout_length(self) -> int:
        """Length of the next rollout."""
        if not self._start.num_restarts:
            num_simulators = len(self._start.progress) * self._job.environment.num_envs
            return self._plan.length_after(self.job_env_steps // num_simulators)
        # A resume may have changed the number of simulators, so the env steps no longer tell the number of rollouts.
        num_doublings = max(0, self.update // _UPDATES_PER_DOUBLING - 1)
        return self._plan.length << min(num_doublings, self._plan.num_doublings)

    @property
    def message_counts(self) -> dict[str, int]:
        """Numbers of messages sent, received and skipped, and of bytes sent. Earlier releases counted no bytes."""
        return {name: self._start.counters.get(name, 0) + count for name, count in self._exchange.counts.items()}

    @property
    def mean_return(self) -> float:
        """Mean over this rank's tasks of the mean return of their last 100 episodes; NaN before the first has ended."""
        return float(np.mean([*self.episodes.means().values()] or np.nan))

    @property
    def returns(self) -> tuple[float, ...]:
        """Returns of this rank's last 100 episodes, oldest first."""
        ended = sorted(chain(*self.episodes.values()), key=itemgetter(0))
        return tuple(value for _, value in ended[-WINDOW_EPISODES:])
