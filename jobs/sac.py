"""Soft actor-critic with a learnt temperature (Haarnoja et al. 2018, arXiv 1812.05905), for continuous actions."""

import copy
import math

import gymnasium as gym
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.distributions import Distribution, Normal, TanhTransform, TransformedDistribution

from galampi.learning import LearnerSetup, OffPolicyLearner, Transitions


class SquashedNormal(nn.Module):
    """The distribution of actions: the tanh of a normal variable, whose mean and deviation the policy gives."""

    def __init__(self, action_space: gym.Space[object]) -> None:
        super().__init__()
        if not isinstance(action_space, gym.spaces.Box) or not action_space.is_bounded():
            raise ValueError(f"the actions are {action_space}; SAC needs a Box with bounds")
        self.num_outputs = 2 * action_space.shape[0]

    def forward(self, outputs: Tensor, masks: Tensor | None) -> Distribution:
        """Return the distribution. The cache keeps the log probability of a sample exact near the bounds."""
        means, log_stds = outputs.chunk(2, 1)
        normal = Normal(means, log_stds.clamp(-5, 2).exp(), validate_args=False)
        return TransformedDistribution(normal, TanhTransform(cache_size=1), validate_args=False)


class Critics(nn.Module):
    """Two estimates of the return after an action."""

    def __init__(self, num_inputs: int, width: int) -> None:
        super().__init__()
        self.networks = nn.ModuleList(
            nn.Sequential(
                nn.Linear(num_inputs, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 1)
            )
            for _ in range(2)
        )

    def forward(self, observations: Tensor, actions: Tensor) -> Tensor:
        """Return both estimates, [2, N]."""
        inputs = torch.cat([observations.flatten(1), actions], 1)
        return torch.stack([network(inputs).squeeze(1) for network in self.networks])


class SAC(OffPolicyLearner):
    """The critics learn the return plus the entropy of later actions, and the policy maximises that."""

    network_defaults = {"distribution": f"{__name__}:SquashedNormal"}

    class Settings(OffPolicyLearner.Settings):
        """The table [learner] of a job."""

        learning_rate: float = 2e-3
        critic_width: int = Field(64, ge=1)
        """Size of the two hidden layers of each critic."""
        tau: float = Field(0.02, gt=0, le=1)
        """Fraction of the way to the critics that their targets move in each step."""
        initial_temperature: float = Field(0.2, gt=0)
        """First weight of the entropy."""

    def __init__(self, setup: LearnerSetup) -> None:
        super().__init__(setup)
        num_actions = setup.action_space.shape[0]
        self.critics = Critics(setup.observation_size + num_actions, self.settings.critic_width)
        self.targets = copy.deepcopy(self.critics).requires_grad_(False)
        self.log_temperature = nn.Parameter(torch.tensor(math.log(self.settings.initial_temperature)))
        self.target_entropy = -num_actions

    def loss(self, batch: Transitions) -> dict[str, Tensor]:
        """Return a loss for each attribute that learns. A loss changes only the parameters of its own attribute."""
        temperature = self.log_temperature.exp()
        with torch.no_grad():
            actions, log_probs = self.draw(batch.next_observations)
            next_values = self.targets(batch.next_observations, actions).amin(0) - temperature * log_probs
            returns = batch.rewards + self.settings.gamma * ~batch.terminated * next_values
        actions, log_probs = self.draw(batch.observations)
        self.record(entropy=-log_probs, temperature=temperature)
        return {
            "critics": (self.critics(batch.observations, batch.actions) - returns).square().mean(),
            "policy": (temperature * log_probs - self.critics(batch.observations, actions).amin(0)).mean(),
            "log_temperature": -self.log_temperature * (log_probs.mean() + self.target_entropy),
        }

    def after_step(self) -> None:
        """Move the targets towards the critics."""
        for target, parameter in zip(self.targets.parameters(), self.critics.parameters(), strict=True):
            target.lerp_(parameter, self.settings.tau)

    def draw(self, observations: Tensor) -> tuple[Tensor, Tensor]:
        """Return actions [N, k] with a gradient, and their log probabilities [N]."""
        distribution = self.policy(observations)
        actions = distribution.rsample()
        return actions, distribution.log_prob(actions)
