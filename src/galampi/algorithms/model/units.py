"""The states that the model computes with. They have no units, so the units of the environment do not matter."""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from galampi.algorithms.model.buffer import Sequences
from galampi.algorithms.model.steps import Steps
from galampi.learning.normalization.observation_moments import Statistics
from galampi.learning.normalization.return_moments import compressed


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
            rows = (
                (steps.angles.low - observations.mean) / observations.std,
                1 / np.where(periods, periods, np.inf),
                periods,
            )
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


def _tensor(values: np.ndarray) -> Tensor:
    return torch.from_numpy(values.astype(np.float32))
