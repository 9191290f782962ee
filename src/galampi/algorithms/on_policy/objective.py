"""The loss of A2C and PPO, which users subclass or replace."""

from typing import Any, NamedTuple

import gymnasium as gym
import torch
from torch import Tensor, nn

from galampi.algorithms.on_policy.objective_inputs import Batch
from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.job import Job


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

    The result of a method `bonus(steps)` is added after reward_scale and clip_rewards, and before normalize_returns.
    After a resume on another number of ranks, all ranks start from the buffers of one rank.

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
