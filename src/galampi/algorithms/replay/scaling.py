"""Normalises minibatches of the replay buffer, and keeps the running moments for that."""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from galampi.algorithms.replay.buffer import Sample
from galampi.algorithms.replay.settings import ReplaySettings
from galampi.learning.normalization.observation_moments import MAX_VALUE, Moments, Statistics
from galampi.learning.normalization.return_moments import compressed
from galampi.learning.policy import TrainablePolicy


class Scaled(NamedTuple):
    """A `Sample` as float32 tensors without units. A state is an observation, followed by the traces.

    Attributes:
        observations, states, actions: Before the first step.
        rewards, discounts: Of the n steps.
        last_observations, last_states: After the n steps.
        effects: [N, D + 1], change of the observation in the first step, and its reward.
    """

    observations: Tensor
    states: Tensor
    actions: Tensor
    rewards: Tensor
    discounts: Tensor
    last_observations: Tensor
    last_states: Tensor
    effects: Tensor


class Scaling:
    """Scales observations and rewards by the policy's normalisation, and the critics' traces by its own moments.

    The moments are means over the last minibatches. They follow the buffer, and so forget what it has dropped.

    Attributes:
        count: [1] float32, the number of measured minibatches, up to `learner.moments_window`.
    """

    def __init__(self, policy: TrainablePolicy) -> None:
        self._normalization, self._gamma = policy.normalization, policy.job.learner.gamma
        self._window = ReplaySettings.of(policy.job).moments_window
        self._byte_scale = np.float32(policy.network.encoding.scale)
        self._batch_means = policy.vector.gradient("learner_statistics")
        self._moments = Moments(policy.vector.values("learner_statistics"), self._batch_means)
        self.count = np.zeros(1, np.float32)

    def __call__(self, sample: Sample) -> Scaled:
        """Return a scaled minibatch, and write its means to the gradient vector."""
        self._normalization.refresh()
        self._moments.refresh()
        mean_reward, offset, divisor = self._measure_rewards(sample)
        observations, last_observations, next_observations = map(
            self._scale_observations, (sample.observations, sample.last_observations, sample.next_observations)
        )
        traces, last_traces = (_centered(each, mean_reward) for each in (sample.traces, sample.last_traces))
        own = np.column_stack([traces, next_observations - observations, sample.next_traces[:, 0, -2] - mean_reward])
        self._normalization.accumulate(sample.observations)
        self._normalization.write_gradient()
        self._moments.accumulate(own)
        self._moments.write_gradient()

        width = traces.shape[1]
        own = _standardized(own, Statistics(self._moments.mean, self._moments.std))
        last_traces = _standardized(last_traces, Statistics(self._moments.mean[:width], self._moments.std[:width]))
        arrays = (
            observations,
            np.hstack([observations, own[:, :width]]),
            sample.actions,
            compressed((sample.rewards - offset * (1 - sample.discounts)) / divisor),
            sample.discounts.astype(np.float32),
            last_observations,
            np.hstack([last_observations, last_traces]),
            own[:, width:],
        )
        return Scaled(*map(torch.from_numpy, arrays))

    def step(self, scale: float) -> None:
        """Move all moments towards the means in the gradient vector, if any rank has drawn a minibatch."""
        if self._batch_means.any():
            self.count[:] = np.minimum(self.count + 1, self._window)
            self._moments.step(min(1.0, scale / float(self.count[0])))
            self._normalization.step(scale, self._window)

    def _measure_rewards(self, sample: Sample) -> tuple[float, float, float]:
        """Add the rewards to the moments; return the mean reward, and b and the divisor of `CenteredReturnMoments`."""
        if (moments := self._normalization.returns) is None:
            return 0.0, 0.0, 1.0
        rate, mean_reward, num_rows = 1 / (float(self.count[0]) + 1), 0.0, sample.num_valid
        for means in moments.means[1:]:
            means.add(num_rows, sample.next_traces[:, 0, -2].sum(), sample.terminated.sum())
            mean_reward = means.read(rate)[0]
        # The last trace has the rate 1 - gamma, so it is the running return times that rate.
        offset, (rewards, ones) = moments.offset(rate), sample.next_traces[:, -1, -2:].T
        returns = rewards / max(1 - self._gamma, 1e-6) - offset * (ones + self._gamma * sample.terminated)
        returns = returns.clip(-MAX_VALUE, MAX_VALUE)
        moments.means[0].add(num_rows, returns.sum(), returns @ returns)
        return mean_reward, offset, moments.divisor(rate)

    def _scale_observations(self, observations: np.ndarray) -> np.ndarray:
        statistics = self._normalization.statistics
        return observations * self._byte_scale if statistics is None else _standardized(observations, statistics)


def _centered(traces: np.ndarray, mean_reward: float) -> np.ndarray:
    """Return the critics' traces, one row each, as if the mean had been subtracted from every reward."""
    own = traces[:, :-1, :-1].copy()
    own[..., -1] -= mean_reward * traces[:, :-1, -1]
    return own.reshape(len(own), -1)


def _standardized(rows: np.ndarray, statistics: Statistics) -> np.ndarray:
    statistics.normalize(rows, result := np.empty(rows.shape, np.float32))
    return result
