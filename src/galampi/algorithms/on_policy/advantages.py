"""The advantages of a rollout by generalised advantage estimation (GAE), and their normalisation."""

import math
from functools import partial

import numpy as np

from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.job import Job
from galampi.learning.normalization.observation_moments import MAX_VALUE
from galampi.learning.normalization.running import Normalization
from galampi.learning.rollouts.rollout import Rollout
from galampi.learning.vectors import standardize_and_average


def estimate_advantages(rollout: Rollout, job: Job, normalization: Normalization) -> tuple[np.ndarray, np.ndarray]:
    """Return advantages and the returns that the value function learns, [T, B] each."""
    settings = OnPolicySettings.of(job)
    values, rewards = rollout.values[:-1], prepare_rewards(rollout, job, normalization)
    # A return stops before a row that is not valid, and continues with the value of its observation.
    truncated = rollout.truncated.copy()
    truncated[:-1] |= ~rollout.valid[1:]
    estimate = partial(gae, rewards, values, rollout.next_values, rollout.terminated, truncated, settings.gamma)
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
    rewards: np.ndarray,
    values: np.ndarray,
    next_values: np.ndarray,
    terminated: np.ndarray,
    truncated: np.ndarray,
    gamma: float,
    lambda_: float,
) -> np.ndarray:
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
    advantages: np.ndarray = rewards + np.where(terminated, 0, gamma * next_values) - values
    decays = np.float32(gamma * lambda_) * ~(terminated | truncated)
    for earlier, decay, later in zip(advantages[-2::-1], decays[-2::-1], advantages[:0:-1], strict=True):
        earlier += decay * later  # noqa: PLW2901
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

    def __init__(self, moments: np.ndarray, gradient: np.ndarray) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [SIZE] float32 each."""
        self.moments, self._means = moments, gradient
        self.moments[:] = 0, 1

    def normalized(self, advantages: np.ndarray, valid: np.ndarray, min_std: float) -> np.ndarray:
        """Return normalised advantages [N], and store their means over the rows where `valid` [N] is 1 for `step`."""
        mean, square = self.moments.tolist()
        std = max(math.sqrt(max(square - mean * mean, 0.0)), min_std)
        result, new_mean, new_square = standardize_and_average(advantages, valid, mean, std)
        self._means[0], self._means[1] = min(max(new_mean, -MAX_VALUE), MAX_VALUE), min(new_square, MAX_VALUE**2)
        return result

    def step(self) -> None:
        """Move the moments towards the means of the last minibatch, which allreduce may have averaged."""
        (mean, square), (new_mean, new_square) = self.moments.tolist(), self._means.tolist()
        if new_square:
            self.moments[:] = mean + self._RATE * (new_mean - mean), square + self._RATE * (new_square - square)
