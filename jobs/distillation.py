"""Random network distillation (Burda et al. 2019, arXiv 1810.12894), with one value function for both rewards."""

from typing import Any

import gymnasium as gym
from torch import Tensor, nn

from galampi.learning import Batch, Objective, Setup, Steps


class Distillation(Objective):
    """A predictor learns the outputs of a random network. Its error is large for new observations, and is a reward."""

    def __init__(self, setup: Setup, weight: float, width: int = 64) -> None:
        super().__init__(setup)
        length = setup.encoding.shape[0]
        self.weight = weight
        self.target = nn.Sequential(nn.Linear(length, width), nn.Tanh(), nn.Linear(width, width)).requires_grad_(False)
        self.predictor = nn.Sequential(nn.Linear(length, width), nn.ReLU(), nn.Linear(width, width))

    def errors(self, observations: Tensor) -> Tensor:
        """Return the squared error [N] of the predictor."""
        difference: Tensor = self.predictor(observations) - self.target(observations)
        return difference.square().mean(1)

    def bonus(self, steps: Steps) -> Tensor:
        """Return the additions [N] to the rewards of a rollout: the errors, relative to their mean."""
        errors = self.errors(steps.next_observations)
        return self.weight * (errors / errors.mean() - 1)

    def forward(self, batch: Batch) -> Tensor:
        """Return PPO's loss plus the predictor's."""
        error = self.errors(batch.next_observations).mean()
        batch.record(prediction_error=error)
        return super().forward(batch) + error


class GoalOnly(gym.Wrapper):
    """Pays 1 at the goal and nothing before, so that rewards are rare."""

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        """Step the environment."""
        observation, _, terminated, truncated, info = self.env.step(action)
        return observation, float(terminated), terminated, truncated, info
