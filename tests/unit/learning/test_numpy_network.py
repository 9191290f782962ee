"""The network for vectors by numpy, against the same network by torch."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.networks import gradient_of

from galampi.environments.observation_encoding import Encoding
from galampi.job import Network
from galampi.learning.networks.numpy_network import NumpyNetwork
from galampi.learning.networks.torch_network import TorchNetwork
from galampi.learning.policy import Policy


def loss_of(outputs, values, free):
    return outputs.square().mean() + (values - 1).square().mean() + free.exp().sum()


@pytest.mark.parametrize("hidden_sizes", [(5,), (64, 64), (7, 300, 1)])
@pytest.mark.parametrize("num_rows", [1, 200])
@pytest.mark.parametrize("separate", [False, True])
@pytest.mark.parametrize("actions", [gym.spaces.Discrete(3), gym.spaces.Box(-1, 1, (2,))])
def test_numpy_and_torch_give_the_same_outputs_and_gradient(hidden_sizes, num_rows, separate, actions):
    encoding, rng = Encoding(gym.spaces.Box(-1, 1, (3,))), np.random.default_rng(0)
    settings = Network(hidden_sizes=hidden_sizes, separate=separate)
    policy = Policy(settings, encoding, actions, seed=1, device=torch.device("cpu"), precision=torch.float32)
    assert isinstance(policy.network, NumpyNetwork)
    policy.parameters.z += 0.1 * rng.normal(size=policy.parameters.z.size)
    activations = policy.trunk.new_activations(num_rows)
    policy.trunk.encode(rng.normal(size=(num_rows, 3)), activations[0])
    results = []
    for network in (policy.network, TorchNetwork(policy.parameters, policy.trunk, None)):
        policy.parameters.gradient[:] = np.nan
        outputs = [network.act(activations), *network.forward(activations, has_acted=True)]
        network.backward(activations, gradient_of(loss_of))
        results.append([*outputs, policy.parameters.gradient.copy()])
    for found, expected in zip(*results, strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-5, equal_nan=False)
