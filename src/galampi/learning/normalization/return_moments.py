"""Running moments of the discounted return, by which rewards are scaled."""

import math

import numpy as np

from galampi.learning.accelerators.vectors import discounted_sums
from galampi.learning.normalization.observation_moments import MAX_VALUE
from galampi.learning.normalization.outliers import MAX_DEVIATIONS, OutlierFilter

MAX_REWARD = float(MAX_DEVIATIONS)
"""Magnitude up to which scaled rewards stay as they are. The only reward of 10,000 env steps is about that large."""
_KNEE = 10.0
"""Distance beyond `MAX_REWARD` at which the slope has fallen to a half."""


class ReturnMoments:
    """Running moments of the return R <- gamma R + r. Rewards are divided by its standard deviation.

    The divisor is at least the return's root mean square over `MAX_REWARD`, so that a large offset stays learnable.

    The update is the same as in `Moments`, without an offset. The state is u, m_1 and m_2, where u is a bias correction
    like Adam's. `forget` sets u to 1 and m_i to 0. Then u decays at the rate of the moments, so m_i / (1 - u) are the
    moments of the rows since that call.
    """

    def __init__(self, part: np.ndarray, gradient: np.ndarray) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [3] float32 each."""
        self._part, self._gradient = part, gradient
        self._sums = np.zeros(3)
        self._carried = np.zeros(0)
        self._filter = OutlierFilter(["a reward"], are_rewards=True)

    def forget(self) -> None:
        """Reset the moments, so that only later rows count."""
        self._part[:] = 1, 0, 0

    def observe(self, rewards: np.ndarray, ends: np.ndarray, valid: np.ndarray, gamma: float) -> None:
        """Add the running returns of a rollout's valid rows to the batch; all arrays are [T, B]."""
        if not self._carried.size:
            self._carried = np.zeros(rewards.shape[1])
        running = self.without_outliers(rewards)
        discounted_sums(running, ends, gamma, self._carried)
        self.accumulate(running[valid])

    def without_outliers(self, rewards: np.ndarray) -> np.ndarray:
        """Return a float64 copy of rewards [T, B] with the outliers replaced, for the running return."""
        forgotten, _, second = self._part.tolist()
        size = math.sqrt(second / (1 - forgotten)) if second > 0 and forgotten < 1 else 0.0
        rows = rewards.astype(np.float64).reshape(-1, 1)
        return self._filter(rows, np.zeros(1), np.array([size])).reshape(rewards.shape)

    def accumulate(self, returns: np.ndarray) -> None:
        """Add running returns to the batch for the next `write_gradient`."""
        values = returns.ravel().clip(-MAX_VALUE, MAX_VALUE)
        self._sums += values.size, values.sum(), values.dot(values)

    def write_gradient(self) -> None:
        """Write 1, b_1 and b_2 to the gradient vector, and start a new batch. An empty batch writes 0."""
        self._gradient[:] = self._sums / max(self._sums[0], 1)
        self._sums[:] = 0

    def step(self, rate: float) -> None:
        """Move the moments towards the batch means b_i, by the fraction `rate` of the way."""
        self._part[:] = self._moved(rate, *self._gradient.tolist())

    def _moved(self, rate: float, has_rows: float, mean: float, square: float) -> tuple[float, float, float]:
        forgotten, first, second = self._part.tolist()
        kept = 1 - rate * has_rows
        return kept * forgotten, kept * first + rate * mean, kept * second + rate * square

    def scaled(self, rewards: np.ndarray, rate: float) -> np.ndarray:
        """Return rewards divided by the standard deviation of the running return, with outliers compressed.

        The deviation already includes the current batch, at `rate`, so that even the first rewards of a run are scaled.
        """
        forgotten, first, second = self._moved(rate, *(self._sums / max(self._sums[0], 1)).tolist())
        if second <= 0 or forgotten >= 1:
            return _compressed(rewards)
        first, second = first / (1 - forgotten), second / (1 - forgotten)
        return _compressed(rewards / np.sqrt(max(second - first**2, second / MAX_REWARD**2)))


def _compressed(rewards: np.ndarray) -> np.ndarray:
    """Return rewards as float32 that grow only logarithmically beyond `MAX_REWARD`; a clip would make them equal."""
    excess = np.abs(rewards) - MAX_REWARD
    if np.count_nonzero(excess > 0):
        compressed = np.sign(rewards) * (MAX_REWARD + _KNEE * np.log1p(excess.clip(0) / _KNEE))
        rewards = np.where(excess > 0, compressed, rewards)
    return rewards.astype(np.float32, copy=False)
