"""The states that the model computes with, and the running means that free them of the environment's units."""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from galampi.algorithms.model.steps import Sequences, Steps
from galampi.learning.normalization.observation_moments import CLIP, MAX_VALUE, Statistics
from galampi.learning.normalization.return_moments import compressed
from galampi.learning.policy import TrainablePolicy

_WINDOW = 300
"""Number of minibatches in the means."""
_NUM_REPLACED = 3
"""Number of first minibatches that leave no trace in the means: their observations are not normalised yet."""
_SETTLED = 0.7
"""Fraction of a run at which the means stop moving. A precise policy cannot follow even a small drift of its inputs."""


class RewardMeans(NamedTuple):
    """The mean reward, the mean distance of a reward from it, and a number above 0 if any transition has terminated."""

    mean: float
    size: float
    terminated: float


class Scaled(NamedTuple):
    """`Sequences` as float32 tensors without units.

    Attributes:
        states: [T, N, S], before each transition.
        changes, actions: [T, N, D] and [T, N, A], the two parts of each step.
        rewards, terminated, valid: [T, N].
    """

    states: Tensor
    changes: Tensor
    actions: Tensor
    rewards: Tensor
    terminated: Tensor
    valid: Tensor


class Units:
    """Converts to states, and advances states by a step. An instance does not follow the running means.

    A *state* has S values: the observation, normalised as the policy sees it, and then the traces. Each trace is
    divided by its root mean square, and so is a step. What has never changed in the buffer becomes 0.

    Attributes:
        observations: Mean and standard deviation of the observations.
        rewards: Means of the rewards.
        change_sizes: [D], the unit of a change of the observation.
    """

    def __init__(self, steps: Steps, observations: Statistics, trace_sizes: np.ndarray, rewards: RewardMeans) -> None:
        """`trace_sizes` [K, D + A] are the root mean squares of the traces."""
        self.observations, self.rewards, self.change_sizes = observations, rewards, trace_sizes[0, : steps.num_observed]
        self._divisors = np.where(trace_sizes > 0, trace_sizes, np.float32(np.inf))
        self._action_factors = _tensor(1 / self._divisors[0, steps.num_observed :])
        # A step adds to the observation and to each trace, which is one product with this matrix [D + A, S].
        size = trace_sizes.shape[1]
        of_observation = np.eye(size, steps.num_observed) * self.change_sizes / observations.std
        self._gains = _tensor(np.hstack([of_observation, *map(np.diag, trace_sizes[0] / self._divisors)]))
        self._decays = _tensor(np.append(np.ones(steps.num_observed), steps.decays.repeat(size)))
        self._bounds = _tensor(steps.action_range.low), _tensor(steps.action_range.high)
        self._cycles: Tensor | None = None
        if (periods := steps.angles.periods / observations.std).any():
            low = (steps.angles.low - observations.mean) / observations.std
            rows = low, 1 / np.where(periods, periods, np.inf), periods
            self._cycles = _tensor(np.pad(rows, ((0, 0), (0, trace_sizes.size))))
        self._controller_columns = own = steps.controller_columns
        if own is not None:
            self._room = _tensor((steps.whole_bounds - observations.mean[own]) / steps.max_correction)[:, None]
            self._room_slopes = _tensor(-observations.std[own] / steps.max_correction)

    def states(self, observations: np.ndarray, traces: np.ndarray) -> Tensor:
        """Return the states [..., S] of observations [..., D] and their traces."""
        mean, std = self.observations
        scaled = (traces / self._divisors).reshape(*observations.shape[:-1], -1)
        return _tensor(np.concatenate([(observations - mean) / std, scaled], -1))

    def actions(self, actions: np.ndarray) -> Tensor:
        """Return the actions [..., A] of some steps without units."""
        return _tensor(actions) * self._action_factors

    def scale(self, batch: Sequences) -> Scaled:
        """Return sequences without units."""
        changes, actions = np.split(batch.steps / self._divisors[0], [len(self.change_sizes)], -1)
        rewards = compressed((batch.rewards - np.float64(self.rewards.mean)) / self.rewards.size)
        others = changes, actions, rewards, batch.terminated, batch.valid
        return Scaled(self.states(batch.observations, batch.traces), *map(_tensor, others))

    def limit(self, states: Tensor, actions: Tensor) -> Tensor:
        """Return the part of the policy's actions [N, A] that reaches the plant, without units; see `Steps`."""
        actions = actions.clamp(*self._bounds)
        if self._controller_columns is not None:
            actions = actions.clamp(*torch.addcmul(self._room, states[:, self._controller_columns], self._room_slopes))
        return actions * self._action_factors

    def advance(self, states: Tensor, changes: Tensor, actions: Tensor) -> Tensor:
        """Return the states [..., S] after a step. Angles stay within their bounds."""
        states = torch.addcmul(torch.cat([changes, actions], -1) @ self._gains, states, self._decays)
        if self._cycles is None:
            return states
        low, frequencies, periods = self._cycles
        return torch.addcmul(states, ((states.detach() - low) * frequencies).floor(), periods, value=-1)


class RunningMeans:
    """Means over the last minibatches. They lie in the flat vector, so the ranks average them.

    Attributes:
        covariance: [D, D], of the normalised observations.
        count: [1] float32, the number of measured minibatches.
    """

    def __init__(self, policy: TrainablePolicy, steps: Steps) -> None:
        self._normalization, self._steps, self._byte_scale = policy.normalization, steps, policy.network.encoding.scale
        self._values = policy.vector.values("learner_statistics")
        self._batch = policy.vector.gradient("learner_statistics")
        _, self._rewards, covariance, squares = np.split(self._values, [1, 4, 4 + steps.num_observed**2])
        self.covariance = covariance.reshape(steps.num_observed, -1)
        self._squares = squares.reshape(steps.first_traces.shape)  # Of traces, in standard deviations of observations.
        self.count = np.zeros(1, np.float32)

    @staticmethod
    def size(steps: Steps) -> int:
        """Return the number of values in the flat vector."""
        return 4 + steps.num_observed**2 + steps.first_traces.size

    def units(self) -> Units:
        """Return the present units."""
        self._normalization.refresh()
        zeros = np.zeros(self._steps.num_observed, np.float32)
        observations = self._normalization.observation_statistics() or Statistics(zeros, zeros + 1 / self._byte_scale)
        mean, size, terminated = self._rewards.tolist()
        sizes = np.sqrt(self._squares.clip(0)) * self._unit_of_traces(observations)
        return Units(self._steps, observations, sizes, RewardMeans(mean, size or 1.0, terminated))

    def measure(self, batch: Sequences, units: Units) -> None:
        """Write the means of a minibatch to the gradient vector."""
        observations, rewards = batch.observations[batch.valid], batch.rewards[batch.valid].astype(np.float64)
        self._normalization.accumulate(observations)
        self._normalization.write_gradient()
        normalized = ((observations - units.observations.mean) / units.observations.std).clip(-CLIP, CLIP)
        traces = (self._steps.decays * batch.traces + batch.steps[:, :, None])[batch.valid]
        traces = (traces / self._unit_of_traces(units.observations)).clip(-MAX_VALUE, MAX_VALUE)
        of_rewards = RewardMeans(rewards.mean(), np.abs(rewards - units.rewards.mean).mean(), batch.terminated.mean())
        covariance, squares = normalized.T @ normalized / len(normalized), np.square(traces, dtype=np.float64).mean(0)
        self._batch[:] = np.concatenate([[1], of_rewards, covariance.ravel(), squares.ravel()])

    def step(self, scale: float, fraction_done: float) -> None:
        """Move the means towards those in the gradient vector, if any rank has drawn a minibatch."""
        if self.count[0] > _WINDOW / 3:
            scale *= max(1 - fraction_done / _SETTLED, 0)
        if self._batch[0]:
            self.count += 1
            rate = min(1.0, scale / np.clip(self.count[0] - _NUM_REPLACED, 1, _WINDOW))
            terminated = max(self._rewards[2], self._batch[3])  # The first termination may come late.
            self._values[:] = (1 - rate) * self._values.astype(np.float64) + rate * self._batch / self._batch[0]
            self._rewards[2] = terminated
        self._normalization.step(scale, _WINDOW)

    def _unit_of_traces(self, observations: Statistics) -> np.ndarray:
        return np.append(observations.std, np.ones(self._steps.num_actions, np.float32))


def _tensor(values: np.ndarray) -> Tensor:
    return torch.from_numpy(values.astype(np.float32))
