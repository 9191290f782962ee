"""Running moments of rewards and of the discounted return, by which rewards are centred and scaled."""

import math
from collections.abc import Sequence

import numpy as np

from galampi.learning.arrays import Number, Values, pack, unpack
from galampi.learning.normalization.observation_moments import MAX_VALUE
from galampi.learning.normalization.outliers import MAX_DEVIATIONS, OutlierFilter
from galampi.learning.vectors import discounted_sums

MAX_REWARD = float(MAX_DEVIATIONS)
"""Magnitude up to which scaled rewards stay as they are. The only reward of 10,000 env steps is about that large."""
_KNEE = 10.0
"""Distance beyond `MAX_REWARD` at which the slope has fallen to a half."""
_MAX_GAMMA = 1 - 1e-6
"""Limit on gamma in the offset of the values, which is otherwise infinite if no episode terminates."""
_OPTIMISM = 5.0
"""Amount by which values are too high while all rewards are equal. The policy then leaves the states that it knows."""


class _Means:
    """Two running means, with the update of `Moments`.

    The state is u, m_1 and m_2, where u is a bias correction like Adam's. `forget` sets u to 1 and m_i to 0. Then u
    decays at the rate of the means, so m_i / (1 - u) are the means of the rows since that call.
    """

    def __init__(self, part: Values, gradient: Values) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [3] float32 each."""
        self._part, self._gradient = part, gradient
        self._sums = np.zeros(3)

    def forget(self) -> None:
        """Reset the means, so that only later rows count."""
        pack(self._part, 1, 0, 0)

    def add(self, num_rows: int, first_sum: float, second_sum: float) -> None:
        """Add rows to the batch for the next `write_gradient`."""
        self._sums += num_rows, first_sum, second_sum

    def write_gradient(self) -> None:
        """Write 1 and the batch means to the gradient vector, and start a new batch. An empty batch writes 0."""
        pack(self._gradient, *self._batch_means())
        self._sums[:] = 0

    def step(self, rate: Number) -> None:
        """Move the means towards those in the gradient vector, by the fraction `rate` of the way."""
        pack(self._part, *_moved(unpack(self._part), rate, *unpack(self._gradient)))

    def read(self, rate: float = 0.0) -> tuple[float, float]:
        """Return the means, with the current batch at `rate`; 0 without any rows. This waits for a device."""
        forgotten, first, second = _moved(self._part.tolist(), rate, *self._batch_means())
        return (first / (1 - forgotten), second / (1 - forgotten)) if forgotten < 1 else (0.0, 0.0)

    def _batch_means(self) -> list[float]:
        means: list[float] = (self._sums / max(self._sums[0], 1)).tolist()
        return means


def _moved(state: Sequence[Number], rate: Number, has_rows: Number, first: Number, second: Number) -> list[Number]:
    kept = 1 - rate * has_rows
    return [kept * state[0], kept * state[1] + rate * first, kept * state[2] + rate * second]


class ReturnMoments:
    """Divides rewards by the standard deviation of the running return, R <- gamma R + r.

    The divisor is at least the return's root mean square over `MAX_REWARD`, so that a large offset stays learnable.

    Attributes:
        means: The running means. The first pair is that of R and R^2.
    """

    def __init__(self, part: Values, gradient: Values, gamma: float) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, with 3 values for each pair."""
        self.means = [*map(_Means, part.reshape(-1, 3), gradient.reshape(-1, 3), strict=True)]
        self._gamma, self._carried = gamma, np.zeros(0)
        self._filter = OutlierFilter(["a reward"], are_rewards=True, is_centered=len(self.means) > 1)

    def normalize(
        self, rewards: np.ndarray, terminated: np.ndarray, truncated: np.ndarray, valid: np.ndarray, rate: float
    ) -> np.ndarray:
        """Add a rollout to the batch, and return its rewards for the learner; all arrays are [T, B].

        The means already include this rollout, at `rate`, so that even the first rewards of a run are normalised.
        """
        self._add_returns(self._without_outliers(rewards, valid, 0.0), terminated | truncated, valid)
        return compressed(rewards / np.float64(self.divisor(rate)))

    def divisor(self, rate: float = 0.0) -> float:
        """Return the number by which rewards are divided; 1 while all returns are 0."""
        first, second = self.means[0].read(rate)
        return math.sqrt(max(second - first**2, second / MAX_REWARD**2)) if second > 0 else 1.0

    def offset(self, rate: float = 0.0) -> float:
        """Return b, such that the discounted return is b + `divisor` times the output of the value head."""
        return 0.0

    def _without_outliers(self, rewards: np.ndarray, valid: np.ndarray, mean: float) -> np.ndarray:
        """Return rewards as float64, with outliers replaced, and 0 in rows that are not valid."""
        result, size = np.zeros(rewards.shape), np.sqrt([max(self.means[0].read()[1], 0)])
        result[valid] = self._filter(rewards[valid].astype(np.float64)[:, None], np.array([mean]), size)[:, 0]
        return result

    def _add_returns(self, rewards: np.ndarray, ends: np.ndarray, valid: np.ndarray) -> None:
        """Add the running returns of the valid rows to the batch; this overwrites `rewards`."""
        if len(self._carried) != rewards.shape[1]:
            self._carried = np.zeros(rewards.shape[1])
        discounted_sums(rewards, ends, self._gamma, self._carried)
        returns = rewards[valid].clip(-MAX_VALUE, MAX_VALUE)
        self.means[0].add(returns.size, returns.sum(), returns.dot(returns))


class CenteredReturnMoments(ReturnMoments):
    """Takes a constant b out of all values before the rewards are scaled, `learner.center_rewards`.

    A value network that must learn a large constant makes errors in proportion to it, which become false advantages.
    The values V - b are those of the rewards

        r' = r - k b,    k = 1 - gamma (1 - terminated),    b = mean r / mean k

    and give the same advantages. Without terminations r' = r - mean r, so a constant in the reward has no effect. With
    them, the last step of an episode loses b, so a constant still pays for a long episode, or for a short one.

    While all r' are 0, there is nothing to learn. Then b is raised: the values of visited states fall first, and the
    policy seeks others.

    The second pair of `means` is that of r and of `terminated`.
    """

    def normalize(
        self, rewards: np.ndarray, terminated: np.ndarray, truncated: np.ndarray, valid: np.ndarray, rate: float
    ) -> np.ndarray:
        """Normalise as `ReturnMoments` does, but r' instead of r."""
        usual = self._without_outliers(rewards, valid, self.means[1].read()[0])
        self.means[1].add(int(valid.sum()), usual.sum(), terminated[valid].sum())
        shares = np.where(terminated, 1.0, 1 - min(self._gamma, _MAX_GAMMA)) * valid
        shifts = shares * self.offset(rate)
        # The means have rounding errors, so r' may be small and equal instead of 0.
        has_varied = self.means[0].read()[1] > 0 or len(np.unique((usual - shifts)[valid])) > 1
        if not has_varied and np.allclose(usual, shifts, rtol=1e-3, atol=0):
            self.means[0].add(int(valid.sum()), 0.0, 0.0)
            return np.asarray(-_OPTIMISM * shares, np.float32)
        self._add_returns(usual - shifts, terminated | truncated, valid)
        return compressed((rewards * valid - shifts) / self.divisor(rate))

    def offset(self, rate: float = 0.0) -> float:
        """Return b."""
        reward, terminated = self.means[1].read(rate)
        return reward / (1 - min(self._gamma, _MAX_GAMMA) * (1 - terminated))


def compressed(rewards: np.ndarray) -> np.ndarray:
    """Return rewards as float32 that grow only logarithmically beyond `MAX_REWARD`; a clip would make them equal."""
    excess = np.abs(rewards) - MAX_REWARD
    if np.count_nonzero(excess > 0):
        limited = np.sign(rewards) * (MAX_REWARD + _KNEE * np.log1p(excess.clip(0) / _KNEE))
        rewards = np.where(excess > 0, limited, rewards)
    return rewards.astype(np.float32, copy=False)
