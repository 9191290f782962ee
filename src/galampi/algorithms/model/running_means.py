"""The running means that give the model its units."""

import numpy as np

from galampi.algorithms.model.buffer import Sequences
from galampi.algorithms.model.steps import Steps
from galampi.algorithms.model.units import RewardMeans, Units
from galampi.learning.normalization.observation_moments import CLIP, MAX_VALUE, Statistics
from galampi.learning.policy import TrainablePolicy

_WINDOW = 300
"""Number of minibatches in the means."""
_NUM_REPLACED = 3
"""Number of first minibatches that leave no trace in the means: their observations are not normalised yet."""
_SETTLED = 0.7
"""Fraction of a run at which the means stop moving. A precise policy cannot follow even a small drift of its inputs."""


class RunningMeans:
    """Means over the last minibatches. They lie in the flat vector, so the ranks average them.

    Attributes:
        covariance: [D, D], of the normalised observations.
        count: [1] float32, the number of measured minibatches.
    """

    def __init__(self, policy: TrainablePolicy, steps: Steps) -> None:
        self._normalization, self._steps, self._byte_scale = policy.normalization, steps, policy.network.encoding.scale
        self._values, self._batch = (
            policy.vector.values("learner_statistics"),
            policy.vector.gradient("learner_statistics"),
        )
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
