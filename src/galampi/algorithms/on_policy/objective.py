"""The objective of A2C and PPO: the advantages of a rollout, and the loss, which users subclass or replace."""

from functools import partial
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np
import torch
from torch import Tensor, nn

from galampi.algorithms.on_policy.objective_inputs import Batch
from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.job import Job
from galampi.learning.normalization.running import Normalization
from galampi.learning.rollouts.rollout import Rollout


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


class Setup(NamedTuple):
    """First argument of an objective.

    Attributes:
        job: The job, with the values of its learner's preset.
        encoding: Describes `batch.observations`; `encoding.shape` is the shape of one observation.
        action_space: Space of `batch.actions`.
        num_features: Width of `batch.features`.
    """

    job: Job
    encoding: Encoding
    action_space: gym.Space[Any]
    num_features: int


class Objective(nn.Module):
    """Loss of PPO, or of A2C if the job takes one optimizer step on each rollout.

    Attributes:
        settings: The table `learner` of the job.
    """

    def __init__(self, setup: Setup) -> None:
        super().__init__()
        self.settings = OnPolicySettings.of(setup.job)
        self._is_ppo = setup.job.rollouts.is_reused

    def forward(self, batch: Batch) -> Tensor:
        """Return the loss of a minibatch, L = policy loss + c_V value loss - c_H entropy."""
        policy_loss, value_loss, entropy = self.policy_loss(batch), self.value_loss(batch), batch.entropies.mean()
        batch.record(policy_loss=policy_loss, value_loss=value_loss, entropy=entropy)
        c_v, c_h = self.settings.value_coefficient, self.settings.scheduled_entropy_coefficient(batch.progress)
        return policy_loss + c_v * value_loss - c_h * entropy

    def policy_loss(self, batch: Batch) -> Tensor:
        """Return the mean policy loss of a minibatch."""
        if not self._is_ppo:
            return a2c_loss(batch.log_probs, batch.advantages).mean()
        return ppo_loss(batch.ratios, batch.advantages, self.settings.clip_range or torch.inf).mean()

    def value_loss(self, batch: Batch) -> Tensor:
        """Return the mean squared error of the values, (V - R)^2."""
        return (batch.values - batch.returns).square().mean()


def a2c_loss(log_probs: Tensor, advantages: Tensor) -> Tensor:
    """Compute the policy loss [N] of A2C (Mnih et al. 2016, Algorithm S3), L = -log pi(a) A."""
    return -log_probs * advantages


def ppo_loss(ratios: Tensor, advantages: Tensor, clip_range: float) -> Tensor:
    """Compute the clipped policy loss [N] of PPO (Schulman et al. 2017, equation 7).

        L = -min(q A, clip(q, 1 - c, 1 + c) A),    q = pi(a) / pi_old(a)

    At q = 1 it has the gradient of `a2c_loss`.
    """
    return -torch.minimum(ratios * advantages, ratios.clamp(1 - clip_range, 1 + clip_range) * advantages)
