"""A Beta distribution for bounded actions (Chou et al. 2017), which needs no clipping."""

import gymnasium as gym
import torch
from torch import Tensor, nn


class BetaActions(nn.Module):
    """Two outputs of the policy head for each component of an action."""

    def __init__(self, action_space: gym.spaces.Box) -> None:
        super().__init__()
        self.num_outputs = 2 * action_space.shape[0]

    def forward(self, outputs: Tensor, masks: Tensor | None) -> torch.distributions.Distribution:
        """Return the distribution; with parameters above 1 it has one mode."""
        alpha, beta = (1 + nn.functional.softplus(outputs)).chunk(2, 1)
        return torch.distributions.Beta(alpha, beta)
