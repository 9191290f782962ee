"""Separate networks for policy and value."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.learners import blocks_of, gradient_of_loss, policy_for

from galampi.environments.spaces.observation_encoding import Encoding

VECTOR = gym.spaces.Box(-1, 1, (3,), np.float32)
PIXELS = gym.spaces.Box(0, 255, (4, 84, 84), np.uint8)
WITH_PICTURE = gym.spaces.Dict(picture=gym.spaces.Box(0, 255, (40, 40, 1), np.uint8), gear=gym.spaces.Discrete(4))


def make_policy(space=VECTOR, **network):
    return policy_for(space, gym.spaces.Discrete(2), **network)


@pytest.mark.parametrize(
    ("space", "separate", "expected"),
    [(VECTOR, "auto", True), (PIXELS, "auto", False), (WITH_PICTURE, "auto", False), (VECTOR, False, False)],
)
def test_vector_observations_use_separate_networks_by_default(space, separate, expected):
    assert len(make_policy(space, separate=separate).network.trunks) == 1 + expected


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
    policy.z += 0.1 * np.random.default_rng(0).normal(size=policy.z.size).astype(np.float32)
    policy.refresh()
    space.seed(0)
    encoding = Encoding(space)
    observations = np.concatenate([encoding(space.sample()).reshape(1, *encoding.shape) for _ in range(6)])
    activations = policy.trunk.new_activations(6)
    policy.trunk.encode(observations, activations[0])
    memory = policy.network.recurrence.new_memory(6) if policy.network.recurrence is not None else None
    outputs, values = map(torch.from_numpy, policy.forward(activations, memory))

    found = policy.network(torch.from_numpy(observations).float() * encoding.scale)
    torch.testing.assert_close(found[0].detach(), outputs, rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(found[1].detach().squeeze(-1), values, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("recurrent", ["none", "gru", "lstm"])
def test_separate_networks_learn_independently(recurrent):
    """Each half has the same gradient as a shared network with that half's parameters and only that head's loss."""
    both = make_policy(recurrent=recurrent, recurrent_size=5)
    halves = [make_policy(recurrent=recurrent, recurrent_size=5, separate=False) for _ in range(2)]
    blocks = blocks_of(both)
    num_trunk = len(list(both.network.trunks[0].parameters()))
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
            policy.z[:] = torch.cat([block.flatten() for block in own])
            policy.refresh()
        gradients.append(gradient_of_loss(policy, observations, loss).norm().item())
    assert gradients[:2] == pytest.approx(gradients[2:], rel=1e-4)


def test_value_loss_does_not_change_the_policy_network():
    policy = make_policy()
    observations = np.random.default_rng(0).normal(size=(6, 3)).astype(np.float32)
    gradient = gradient_of_loss(policy, observations, lambda outputs, values, free: (values - 1).square().sum())
    of_policy = sum(each.numel() for each in policy.network.trunks[0].parameters())
    assert not gradient[:of_policy].any() and gradient[of_policy : 2 * of_policy].any()
