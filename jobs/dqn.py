"""Double DQN (van Hasselt et al. 2016, arXiv 1509.06461), for a Discrete action space."""

import copy
from typing import Literal

import gymnasium as gym
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.distributions import Categorical, Distribution

from galampi.learning import LearnerSetup, OffPolicyLearner, Transitions


class EpsilonGreedy(nn.Module):
    """The distribution of actions: mostly the action with the highest output of the policy, and else a random one."""

    def __init__(self, action_space: gym.Space[object]) -> None:
        super().__init__()
        if not isinstance(action_space, gym.spaces.Discrete):
            raise ValueError(f"the actions are {action_space}; DQN needs a Discrete space")
        self.num_outputs = int(action_space.n)
        # As a parameter, epsilon is a part of the stored policy.
        self.epsilon = nn.Parameter(torch.tensor(0.99), requires_grad=False)

    def forward(self, outputs: Tensor, masks: Tensor | None) -> Distribution:
        """Return the distribution over the actions that the masks allow."""
        is_allowed = (
            torch.ones_like(outputs, dtype=torch.bool) if masks is None else masks | ~masks.any(1, keepdim=True)
        )
        best = nn.functional.one_hot(outputs.where(is_allowed, -torch.inf).argmax(1), self.num_outputs)
        probabilities = (1 - self.epsilon) * best + self.epsilon * is_allowed / is_allowed.sum(1, keepdim=True)
        return Categorical(logits=probabilities.log(), validate_args=False)


class DoubleDQN(OffPolicyLearner):
    """The policy's outputs are the values of the actions. The policy picks the next action, and its copy rates it."""

    network_defaults = {"distribution": f"{__name__}:EpsilonGreedy"}

    class Settings(OffPolicyLearner.Settings):
        """The table [learner] of a job."""

        learning_rate: float = 2e-3
        learning_rate_schedule: Literal["constant", "linear"] = "linear"
        replay_ratio: float = 0.125
        normalize_returns: bool | Literal["auto"] = True
        return_steps: int = Field(5, ge=1)
        """Number of rewards in a return, before the estimate of the rest."""
        tau: float = Field(0.05, gt=0, le=1)
        """Fraction of the way to the policy that its copy moves in each step."""
        last_epsilon: float = Field(0.02, ge=0, lt=1)
        """Share of random actions after the exploration."""
        exploration_fraction: float = Field(0.2, gt=0, le=1)
        """Fraction of the run over which the share of random actions falls."""

    def __init__(self, setup: LearnerSetup) -> None:
        super().__init__(setup)
        self.target = copy.deepcopy(self.policy).requires_grad_(False)

    def loss(self, batch: Transitions) -> Tensor:
        """Return the squared error of the values of the actions that were taken, against returns of several steps."""
        with torch.no_grad():
            rewards, discounts, last = batch.rewards, torch.full_like(batch.rewards, self.settings.gamma), batch
            for _ in range(self.settings.return_steps - 1):
                goes_on = last.next_indices >= 0  # A return stops where its episode does.
                last = self.buffer[last.next_indices.where(goes_on, last.indices)]
                rewards = rewards + goes_on * discounts * last.rewards
                discounts = discounts.where(~goes_on, discounts * self.settings.gamma)
            next_actions = self.policy.outputs(last.next_observations).argmax(1, keepdim=True)
            next_values = self.target.outputs(last.next_observations).gather(1, next_actions).squeeze(1)
            returns = rewards + discounts * ~last.terminated * next_values
        values = self.policy.outputs(batch.observations).gather(1, batch.actions[:, None]).squeeze(1)
        self.record(value=values, epsilon=self.policy.distribution.epsilon)
        return (values - returns).square().mean()

    def after_step(self) -> None:
        """Move the copy towards the policy, and lower the share of random actions."""
        for target, parameter in zip(self.target.parameters(), self.policy.parameters(), strict=True):
            target.lerp_(parameter, self.settings.tau)
        explored = min(self.progress / self.settings.exploration_fraction, 1)
        self.policy.distribution.epsilon.fill_(0.99 + explored * (self.settings.last_epsilon - 0.99))
