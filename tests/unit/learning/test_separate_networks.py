"""Separate networks for policy and value."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.networks import gradient_of

from galampi.environments.observation_encoding import Encoding
from galampi.job import NetworkSettings
from galampi.learning.networks.plain_network import PlainNetwork
from galampi.learning.policy import TrainablePolicy

VECTOR = gym.spaces.Box(-1, 1, (3,), np.float32)
PIXELS = gym.spaces.Box(0, 255, (4, 84, 84), np.uint8)
WITH_PICTURE = gym.spaces.Dict(picture=gym.spaces.Box(0, 255, (40, 40, 1), np.uint8), gear=gym.spaces.Discrete(4))


def make_policy(space=VECTOR, **network):
    return TrainablePolicy(
        NetworkSettings(**network),
        Encoding(space),
        gym.spaces.Discrete(2),
        seed=1,
        device=torch.device("cpu"),
        precision=torch.float32,
    )


@pytest.mark.parametrize(
    ("space", "separate", "expected"),
    [(VECTOR, "auto", True), (PIXELS, "auto", False), (WITH_PICTURE, "auto", False), (VECTOR, False, False)],
)
def test_vector_observations_use_separate_networks_by_default(space, separate, expected):
    assert len(make_policy(space, separate=separate).trunk.networks) == 1 + expected


@pytest.mark.parametrize(
    ("space", "network"),
    [
        (VECTOR, {}),
        (VECTOR, {"hidden_sizes": ()}),
        (VECTOR, {"recurrent": "gru", "recurrent_size": 5}),
        (VECTOR, {"recurrent": "lstm", "recurrent_size": 5, "hidden_sizes": ()}),
        (VECTOR, {"kind": "support.networks:Trunk", "kwargs": {"width": 7}}),
        (PIXELS, {"separate": True}),
        (WITH_PICTURE, {"separate": True}),
    ],
)
def test_separate_networks_match_torch_modules(space, network):
    policy = make_policy(space, **network)
    # Biases start at 0, which would hide a bias added in the wrong place.
    policy.parameters.z += 0.1 * np.random.default_rng(0).normal(size=policy.parameters.z.size).astype(np.float32)
    policy.parameters.refresh()
    space.seed(0)
    encoding = Encoding(space)
    observations = np.concatenate([encoding(space.sample()).reshape(1, *encoding.shape) for _ in range(6)])
    activations = policy.trunk.new_activations(6)
    policy.trunk.encode(observations, activations[0])
    memory = policy.recurrence.new_memory(6) if policy.recurrence is not None else None
    outputs, values = map(torch.from_numpy, policy.network.forward(activations, memory))

    plain = PlainNetwork(policy)
    state = torch.zeros(6, policy.recurrence.state_size) if policy.recurrence is not None else None
    found = plain(torch.from_numpy(observations).float() * policy.trunk.input_scale, state)
    torch.testing.assert_close(found[0].detach(), outputs, rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(found[1].detach().squeeze(-1), values, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("recurrent", ["none", "gru", "lstm"])
def test_separate_networks_learn_independently(recurrent):
    """Each half has the same gradient as a shared network with that half's parameters and only that head's loss."""
    both = make_policy(recurrent=recurrent, recurrent_size=5)
    halves = [make_policy(recurrent=recurrent, recurrent_size=5, separate=False) for _ in range(2)]
    blocks = both.parameters.blocks()
    num_trunk = len(both.trunk.blocks) // 2
    num_cell = (len(blocks) - 2 * num_trunk - 5) // 2
    observations = np.random.default_rng(0).normal(size=(6, 3)).astype(np.float32)
    losses = [
        lambda outputs, values, free: outputs.square().sum(),
        lambda outputs, values, free: (values - 1).square().sum(),
    ]
    gradients = []
    for policy, loss in zip((both, both, *halves), losses * 2, strict=True):
        if policy is not both:
            half = halves.index(policy)
            own = (
                blocks[half * num_trunk :][:num_trunk]
                + blocks[2 * num_trunk + half * num_cell :][:num_cell]
                + blocks[-5:]
            )
            policy.parameters.z[:] = torch.cat([block.flatten() for block in own])
            policy.parameters.refresh()
        activations = policy.trunk.new_activations(6)
        policy.trunk.encode(observations, activations[0])
        memory = policy.recurrence.new_memory(6) if policy.recurrence is not None else None
        policy.network.forward(activations, memory)
        again = policy.recurrence.new_memory(6) if policy.recurrence is not None else None
        policy.network.backward(activations, gradient_of(loss), again)
        gradients.append(np.linalg.norm(policy.parameters.gradient))
    assert gradients[:2] == pytest.approx(gradients[2:], rel=1e-4)


def test_value_loss_does_not_change_the_policy_network():
    policy = make_policy()
    activations = policy.trunk.new_activations(6)
    policy.trunk.encode(np.random.default_rng(0).normal(size=(6, 3)).astype(np.float32), activations[0])
    policy.network.forward(activations)
    policy.network.backward(activations, gradient_of(lambda outputs, values, free: (values - 1).square().sum()))
    of_policy = sum(block.size for block in policy.trunk.blocks) // 2
    gradient = policy.parameters.gradient
    assert not gradient[:of_policy].any() and gradient[of_policy : 2 * of_policy].any()
