"""Turns a rollout into advantages and value targets. No other code interprets rewards and ends of episodes."""

from functools import partial

import numpy as np

from galampi.job import Job
from galampi.learning.normalization.running import Normalization
from galampi.learning.on_policy.advantages.gae import gae
from galampi.learning.rollouts.rollout import Rollout


def estimate_advantages(rollout: Rollout, job: Job, normalization: Normalization) -> tuple[np.ndarray, np.ndarray]:
    """Return advantages and the returns that the value function learns, [T, B] each."""
    settings, values, rewards = job.learner, rollout.values[:-1], prepare_rewards(rollout, job, normalization)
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
    rewards = rollout.rewards * np.float32(job.learner.reward_scale)
    if job.clips_rewards:
        rewards = np.clip(rewards, -1, 1)
    if rollout.bonuses is not None:
        rewards += rollout.bonuses
    return normalization.normalize_rewards(rewards, rollout.terminated, rollout.truncated, rollout.valid)
