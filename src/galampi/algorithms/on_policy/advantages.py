"""The advantages of a rollout by generalised advantage estimation (GAE), and their normalisation."""

from functools import partial

import numpy as np

from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.job import Job
from galampi.learning.arrays import Values, copy_of, maximum, minimum, pack, sqrt, unpack, where
from galampi.learning.normalization.observation_moments import MAX_VALUE
from galampi.learning.normalization.running import Normalization
from galampi.learning.rollouts.rollout import Rollout
from galampi.learning.vectors import standardize_and_average


def estimate_advantages(
    settings: OnPolicySettings,
    rewards: Values,
    values: Values,
    next_values: Values,
    terminated: Values,
    truncated: Values,
    valid: Values,
) -> tuple[Values, Values]:
    """Return advantages and the returns that the value function learns; all arrays are [T, B], as in `gae`."""
    # A return stops before a row that is not valid, and continues with the value of its observation.
    truncated = copy_of(truncated)
    truncated[:-1] |= ~valid[1:]
    estimate = partial(gae, rewards, values, next_values, terminated, truncated, settings.gamma)
    lambda_ = settings.gae_lambda ** (settings.rollout_length / len(rewards) if settings.rollout_doublings else 1)
    advantages = estimate(lambda_)
    errors = estimate(settings.min_value_lambda) if settings.min_value_lambda > lambda_ else advantages
    return advantages, values + errors


def prepare_rewards(rollout: Rollout, job: Job, normalization: Normalization) -> np.ndarray:
    """Return rewards [T, B] that are scaled, clipped, raised by the bonus and normalised; update the statistics."""
    rewards = rollout.rewards * np.float32(job.learner.preprocessing.reward_scale)
    if job.clips_rewards:
        rewards = np.clip(rewards, -1, 1)
    if rollout.bonuses is not None:
        rewards += rollout.bonuses
    return normalization.normalize_rewards(rewards, rollout.terminated, rollout.truncated, rollout.valid)


def gae(
    rewards: Values,
    values: Values,
    next_values: Values,
    terminated: Values,
    truncated: Values,
    gamma: float,
    lambda_: float,
) -> Values:
    """Compute generalised advantage estimates (Schulman et al. 2016, equation 16).

        delta_t = r_t + gamma (1 - terminated_t) V'_t - V_t
        A_t = delta_t + gamma lambda (1 - terminated_t) (1 - truncated_t) A_{t+1},  A_T = 0

    With lambda = 1, A_t + V_t is the n-step return of A3C (Mnih et al. 2016, Algorithm S3). A truncated episode
    continues with the value of its last observation.

    Args:
        rewards: [T, B] float32.
        values: [T, B] float32, values V of the observations before each step.
        next_values: [T, B] float32, values V' of the observations after each step.
        terminated: [T, B] bool, the return ends with the reward of this step.
        truncated: [T, B] bool, the episode was cut after this step.
        gamma: Discount factor.
        lambda_: Decay of the weight of later deltas.

    Returns:
        [T, B] float32.
    """
    advantages = rewards + gamma * next_values * ~terminated - values
    decays = ~(terminated | truncated) * np.float32(gamma * lambda_)
    rows = [*advantages]
    for t in reversed(range(len(rows) - 1)):
        rows[t] += decays[t] * rows[t + 1]
    return advantages


def explained_variance(value: np.ndarray, target: np.ndarray) -> float:
    """Return 1 - Var(R - V) / Var(R) for values V and returns R, [N] each; NaN if the returns do not vary.

    The minimum is -1: a short rollout with nearly equal returns would otherwise dominate any mean.
    """
    variance = float(target.var(dtype=np.float64)) if len(target) else 0.0
    return max(-1.0, 1 - float((target - value).var(dtype=np.float64)) / variance) if variance else float("nan")


class AdvantageMoments:
    """Running mean and mean square of the advantages, over the last ten or so minibatches of all ranks.

    A rank with one simulator has a handful of rows in a minibatch, too few for a mean and a deviation of their own.

    Attributes:
        moments: [2] float32, a part of the vector that ranks average.
    """

    SIZE = 2
    _RATE = 0.1

    def __init__(self, moments: Values, gradient: Values) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [SIZE] float32 each."""
        self.moments, self._means = moments, gradient
        pack(self.moments, 0, 1)

    def normalized(self, advantages: Values, valid: Values, min_std: float) -> Values:
        """Return normalised advantages [N], and store their means over the rows where `valid` [N] is 1 for `step`."""
        mean, square = unpack(self.moments)
        std = maximum(sqrt(square - mean * mean), min_std)
        result, new_mean, new_square = standardize_and_average(advantages, valid, mean, std)
        pack(self._means, minimum(maximum(new_mean, -MAX_VALUE), MAX_VALUE), minimum(new_square, MAX_VALUE**2))
        return result

    def clear(self) -> None:
        """Let the next `step` see no rows from this rank."""
        self._means[:] = 0

    def step(self) -> None:
        """Move the moments towards the means of the last minibatch, which allreduce may have averaged."""
        (mean, square), (new_mean, new_square) = unpack(self.moments), unpack(self._means)
        rate = where(new_square > 0, self._RATE, 0.0)
        pack(self.moments, mean + rate * (new_mean - mean), square + rate * (new_square - square))
