"""The loss of A2C and PPO, which users subclass or replace, and how the objective of a job is created."""

from collections.abc import Callable
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np
import torch
from torch import Tensor, nn

from galampi.algorithms.on_policy.minibatches import Batch, Steps
from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job import Job
from galampi.job.user_modules import explain_user_errors
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.architectures import seeded
from galampi.learning.networks.user_network import make_module
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.rollout import Rollout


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
        policy_loss, value_loss, entropy = self.policy_loss(batch), self.value_loss(batch), batch.mean(batch.entropies)
        batch.record(policy_loss=policy_loss, value_loss=value_loss, entropy=entropy)
        c_v, c_h = self.settings.value_coefficient, self.settings.scheduled_entropy_coefficient(batch.progress)
        return policy_loss + c_v * value_loss - c_h * entropy

    def policy_loss(self, batch: Batch) -> Tensor:
        """Return the mean policy loss of a minibatch."""
        if not self._is_ppo:
            return batch.mean(a2c_loss(batch.log_probs, batch.advantages))
        return batch.mean(ppo_loss(batch.ratios, batch.advantages, self.settings.clip_range or torch.inf))

    def value_loss(self, batch: Batch) -> Tensor:
        """Return the mean squared error of the values, (V - R)^2."""
        return batch.mean((batch.values - batch.returns).square())


def a2c_loss(log_probs: Tensor, advantages: Tensor) -> Tensor:
    """Compute the policy loss [N] of A2C (Mnih et al. 2016, Algorithm S3), L = -log pi(a) A."""
    return -log_probs * advantages


def ppo_loss(ratios: Tensor, advantages: Tensor, clip_range: float) -> Tensor:
    """Compute the clipped policy loss [N] of PPO (Schulman et al. 2017, equation 7).

        L = -min(q A, clip(q, 1 - c, 1 + c) A),    q = pi(a) / pi_old(a)

    At q = 1 it has the gradient of `a2c_loss`.
    """
    return -torch.minimum(ratios * advantages, ratios.clamp(1 - clip_range, 1 + clip_range) * advantages)


def make_objective(job: Job, network: ActorCritic, seed: int) -> nn.Module:
    """Return the objective that a job names, or the default; raise UserError if it cannot be created."""
    setup = Setup(job, network.encoding.normalized(), network.actuation.policy_space, network.policy.in_features)
    if not (settings := OnPolicySettings.of(job)).objective:
        return Objective(setup)
    with seeded(seed, "objective"):
        return make_module("learner.objective", settings.objective, setup, settings.objective_kwargs)


def find_bonus(policy: TrainablePolicy, objective: nn.Module) -> Callable[[Rollout], np.ndarray] | None:
    """Return a function that applies an objective's `bonus` to a rollout, [T, B]; None if it has no such method."""
    subject = f"learner.objective is {OnPolicySettings.of(policy.job).objective!r}, whose bonus"
    if not callable(method := getattr(objective, "bonus", None)) or isinstance(method, nn.Module):
        return None

    @torch.no_grad()
    def bonus(rollout: Rollout) -> np.ndarray:
        actions, rows = torch.from_numpy(rollout.actions[rollout.valid]), np.flatnonzero(rollout.valid)
        steps = Steps(actions=actions, _observed=policy.observed(rollout), _rows=rows)
        with explain_user_errors(f"{subject} raises"):
            result = method(steps)
        if not isinstance(result, Tensor) or result.shape != (len(steps.actions),):
            found = f"shape {list(result.shape)}" if isinstance(result, Tensor) else f"a {type(result).__name__}"
            raise UserError(f"{subject} returns {found}; must return a tensor [{len(steps.actions)}], one for each row")
        if not result.isfinite().all():
            raise UserError(f"{subject} returns {result[~result.isfinite()][0].item()}; must be finite")
        bonuses = np.zeros_like(rollout.rewards)
        bonuses[rollout.valid] = result.detach().float().numpy()
        return bonuses

    return bonus


def find_info_keys(name: str, objective: nn.Module) -> tuple[str, ...]:
    """Return the attribute `info_keys` of an objective, if any; raise UserError unless it lists texts."""
    keys = getattr(objective, "info_keys", ())
    if not isinstance(keys, list | tuple | set) or not all(isinstance(key, str) for key in keys):
        raise UserError(f"learner.objective is {name!r}, whose info_keys is {keys!r}; must be a list of keys")
    return tuple(keys)
