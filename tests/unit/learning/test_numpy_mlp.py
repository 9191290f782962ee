"""The network for vectors by numpy, against the same network by torch."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.networks import gradient_of

from galampi.environments.observation_encoding import Encoding
from galampi.job import Network
from galampi.learning.policy import Policy


def loss_of(outputs, values, free):
    return outputs.square().mean() + (values - 1).square().mean() + free.exp().sum()


@pytest.mark.parametrize("hidden_sizes", [(), (5,), (64, 64), (7, 300, 2)])
@pytest.mark.parametrize("num_rows", [1, 200])
@pytest.mark.parametrize("actions", [gym.spaces.Discrete(3), gym.spaces.Box(-1, 1, (2,))])
def test_numpy_and_torch_give_the_same_outputs_and_gradient(hidden_sizes, num_rows, actions):
    results = []
    for by_torch in (False, True):
        encoding, rng = Encoding(gym.spaces.Box(-1, 1, (3,))), np.random.default_rng(0)
        policy = Policy(
            Network(hidden_sizes=hidden_sizes),
            encoding,
            actions,
            seed=1,
            device=torch.device("cpu"),
            precision=torch.float32,
        )
        assert policy._mlps
        if by_torch:
            policy._mlps.clear()
        policy.parameters.z += 0.1 * rng.normal(size=policy.parameters.z.size)
        policy.parameters.refresh()
        activations = policy.trunk.new_activations(num_rows)
        policy.trunk.encode(rng.normal(size=(num_rows, 3)), activations[0])
        outputs = [policy.act(activations), *policy.forward(activations, has_acted=True)]
        policy.backward(activations, gradient_of(loss_of))
        results.append([*outputs, policy.parameters.gradient])
    for found, expected in zip(*results, strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-5)
