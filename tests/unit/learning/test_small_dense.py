"""The compiled dense layer, against numpy and against the same layer by torch."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.networks import gradient_of

from galampi.environments.observation_encoding import Encoding
from galampi.job import NetworkSettings
from galampi.learning.networks import trunk
from galampi.learning.networks.small_dense import SmallDense, dense
from galampi.learning.policy import TrainablePolicy


def loss_of(outputs, values, free):
    return outputs.square().mean() + (values - 1).square().mean() + free.exp().sum()


@pytest.mark.parametrize("hidden_sizes", [(5,), (64, 64), (7, 300, 1)])
@pytest.mark.parametrize("num_rows", [1, 203])
@pytest.mark.parametrize("separate", [False, True])
@pytest.mark.parametrize("actions", [gym.spaces.Discrete(3), gym.spaces.Box(-1, 1, (2,))])
def test_outputs_and_gradient_are_those_of_torch(hidden_sizes, num_rows, separate, actions, monkeypatch):
    encoding, settings = (
        Encoding(gym.spaces.Box(-1, 1, (3,))),
        NetworkSettings(hidden_sizes=hidden_sizes, separate=separate),
    )
    results = []
    for is_compiled in (True, False):
        rng = np.random.default_rng(0)
        policy = TrainablePolicy(
            settings, encoding, actions, seed=1, device=torch.device("cpu"), precision=torch.float32
        )
        assert isinstance(policy.trunk.networks[0][0], SmallDense) == is_compiled
        policy.parameters.z += 0.1 * rng.normal(size=policy.parameters.z.size)
        policy.parameters.gradient[:] = np.nan
        activations = policy.trunk.new_activations(num_rows)
        policy.trunk.encode(rng.normal(size=(num_rows, 3)), activations[0])
        outputs = [policy.network.act(activations), *policy.network.forward(activations, reuse_activations=True)]
        policy.network.backward(activations, gradient_of(loss_of))
        results.append([*outputs, policy.parameters.gradient])
        monkeypatch.setattr(trunk, "MAX_WEIGHTS", 0)
    for found, expected in zip(*results, strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-5, equal_nan=False)


@pytest.mark.parametrize("num_outputs", [1, 15, 16, 17, 48])
@pytest.mark.parametrize("num_rows", [0, 1, 3, 4, 5])
def test_product_writes_its_rows_and_no_others(num_rows, num_outputs):
    rng = np.random.default_rng(0)
    x, weight = (rng.integers(-9, 9, (size, 7)).astype(np.float32) for size in (num_rows, num_outputs))
    out = np.full((num_rows + 8, num_outputs), 0.5, np.float32)
    dense(x, out[4:-4], weight, np.ones(num_outputs, np.float32), False)
    np.testing.assert_array_equal(out[4:-4], x @ weight.T + 1)
    assert (out[:4] == 0.5).all() and (out[-4:] == 0.5).all()


def test_tanh_is_accurate_and_keeps_nan():
    x = np.float32([*np.linspace(-12, 12, 100_001), 1e-20, 1e30, np.inf, -np.inf, np.nan])[:, None]
    out = np.empty_like(x)
    dense(x, out, np.ones((1, 1), np.float32), np.zeros(1, np.float32), True)
    np.testing.assert_allclose(out, np.tanh(x.astype(np.float64)), rtol=5e-7)
