"""The transitions that a learner keeps, and the optimizer steps that are due on them."""

import math
from collections.abc import Iterator

import numpy as np
import torch

from galampi.learning.off_policy.buffer import Columns, TaskRows, TransitionBuffer, transition_type
from galampi.learning.off_policy.settings import OffPolicySettings, num_buffer_parts
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.rollout import Rollout


class Experience[RowsT]:
    """Gives a learner `learner.replay_ratio` minibatches for each env step of the job.

    Attributes:
        job: The job.
        buffer: Transitions that this rank learns from.
        transition_type: Type of a transition as one record.
        tasks: [B], task of each simulator of this rank; empty in a job without tasks.
        num_steps: Maximum number of optimizer steps after one step of the simulators.
        backlog: [1] float32, number of stored transitions of the job whose optimizer steps are still due. It belongs
            into the learner's state.
    """

    def __init__(self, policy: TrainablePolicy, buffer: TransitionBuffer[RowsT], num_ranks: int) -> None:
        self.job, self.buffer, self._sampler, self._num_ranks = policy.job, buffer, policy.sampler, num_ranks
        self._settings, num_simulators = OffPolicySettings.of(self.job), self.job.num_simulators(num_ranks)
        self._num_learning_ranks = num_simulators // self.job.environment.num_envs
        self._num_parts = num_buffer_parts(self.job, num_ranks)
        sizes = buffer.num_observed, len(buffer.action_range.low)
        self.transition_type = transition_type(*sizes, has_task=bool(self.job.environment.tasks))
        self.tasks = np.zeros(self.job.environment.num_envs * bool(self.job.environment.tasks), np.uint16)
        self.num_steps = math.ceil(self._settings.replay_ratio * num_simulators)
        self.backlog = np.zeros(1, np.float32)
        self._num_taken, self._num_due = 0, 0.0

    def begin(self, num_taken: int, num_unlearnt: float) -> None:
        """Set the numbers of stored transitions: those taken from another run, and those that are not learnt yet."""
        self._num_taken, self.backlog[:] = num_taken, num_unlearnt

    def set_tasks(self, tasks: np.ndarray, shares: np.ndarray) -> None:
        """Set the task of each simulator [B], and each task's share of a minibatch, before any transition comes."""
        self.tasks, self.buffer.by_task = tasks.astype(np.uint16), TaskRows(shares)

    def transitions_of(self, rollout: Rollout) -> Columns:
        """Return a row for each env step of a rollout, and for each failure, in the form that a run stores."""
        failed = rollout.truncated & ~rollout.valid
        t, simulator = rows = np.nonzero(rollout.valid | failed)
        observations = rollout.observations.reshape(*rollout.observations.shape[:2], -1)
        next_observations = observations[t + 1, simulator].astype(np.float32)
        for k, row in enumerate((t * failed.shape[1] + simulator).tolist()):
            if row in rollout.last_observations:
                next_observations[k] = rollout.last_observations[row].ravel()
        columns = {
            "simulator": simulator,
            "observation": observations[rows].astype(np.float32),
            "action": self._to_environment(rollout.actions[rows]),
            "reward": rollout.rewards[rows],
            "next_observation": next_observations,
            "terminated": rollout.terminated[rows],
            "truncated": rollout.truncated[rows],
            "failed": failed[rows],
        }
        return columns | {"task": self.tasks[simulator]} if self.tasks.size else columns

    def minibatches(self, rollout: Rollout) -> Iterator[RowsT]:
        """Add a rollout to the buffer, and return the minibatches that are due for it.

        This rank stands for all: it takes each of its own env steps for one of every rank. Resets are no env steps.
        """
        self.buffer.add(self.transitions_of(rollout))
        self._num_due += self._settings.replay_ratio * self._num_learning_ranks * rollout.num_valid
        num_steps = min(int(self._num_due), self.num_steps)
        self._num_due -= num_steps
        return self._draw(num_steps)

    def catch_up(self) -> Iterator[RowsT]:
        """Return the minibatches of an update without env steps, and take them off the `backlog`."""
        num_learnt = self.num_steps / self._settings.replay_ratio * self._num_ranks / self._num_learning_ranks
        self.backlog[:] = np.maximum(self.backlog - num_learnt, 0)
        return self._draw(self.num_steps)

    @property
    def num_transitions(self) -> int:
        """Number of transitions that the policy learns from, in the buffers of all ranks if they differ."""
        return len(self.buffer) * self._num_parts

    def fraction_learnt(self, fraction_done: float) -> float:
        """Return the fraction of the run's optimizer steps that is done, after a fraction of its env steps."""
        total = self.job.total_env_steps
        num_learnt = self._num_taken + fraction_done * total - self.backlog.item()
        return max(float(num_learnt), 0.0) / (self._num_taken + total)

    def num_steps_after(self, fraction_done: float) -> float:
        """Return about how many optimizer steps the run has taken, after a fraction of its env steps."""
        num_learnt = self.fraction_learnt(fraction_done) * (self._num_taken + self.job.total_env_steps)
        num_policies = self._num_ranks / self._num_learning_ranks
        return self._settings.count_steps(num_learnt / num_policies, self._num_parts)

    def _draw(self, num_steps: int) -> Iterator[RowsT]:
        if self.num_transitions >= (1 if self.buffer.is_full else self._settings.learning_starts):
            for _ in range(num_steps):
                yield self.buffer.sample(self._settings.count_rows(self.job, self._num_ranks))

    def _to_environment(self, samples: np.ndarray) -> np.ndarray:
        action_range = self.buffer.action_range
        numbers = self._sampler.to_numbers(torch.from_numpy(samples)).numpy()
        return action_range.to_environment(numbers.reshape(len(samples), len(action_range.low)))
