"""First biases of the built-in MLP."""

import gymnasium as gym
import pytest
import torch

from galampi.job import Job
from galampi.learning.policy import make_network

NUMBERS = gym.spaces.Box(-1, 1, (3,))


@pytest.mark.parametrize("std", [0.0, 1.0])
def test_features_of_numbers_can_fit_a_square_only_with_biases(std):
    network = make_network(Job(learner={"initial_bias_std": std}), NUMBERS, NUMBERS, 0)
    x = torch.randn(500, 3, generator=torch.Generator().manual_seed(0))
    x = torch.cat([x, -x])
    features, costs = network.extract(1, x).detach(), x.square().sum(1, keepdim=True)
    unexplained = (features @ torch.linalg.lstsq(features, costs, driver="gelsd").solution - costs).var() / costs.var()
    assert unexplained < 0.05 if std else unexplained > 0.99
