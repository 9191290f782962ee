"""Policy: hand-written backward pass against autograd, initial values and distributions."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.learners import blocks_of, forward, gradient_of_loss, policy_for
from torch.nn import functional

from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.fast_paths.layers import space_to_depth
from galampi.job import NetworkSettings
from galampi.learning.networks.architectures import has_large_convolutions, is_large
from galampi.learning.networks.choose_device import resolve_device

PIXELS = gym.spaces.Box(0, 255, (4, 84, 84), np.uint8)
UNEVEN = gym.spaces.Box(0, 255, (3, 61, 50), np.uint8)
VECTOR = gym.spaces.Box(-1, 1, (3,), np.float32)
TWO_ACTIONS = gym.spaces.Discrete(2)
CONTINUOUS = gym.spaces.Box(-2, 2, (2,), np.float32)


def make_policy(observation_space, action_space=TWO_ACTIONS, **settings):
    return policy_for(observation_space, action_space, **{"separate": False} | settings)


def blocks_of_z(policy):
    return [block.requires_grad_() for block in blocks_of(policy)]


def reference_outputs(policy, kind, observations, blocks):
    """Compute the network's outputs with torch's own layers, channels first."""
    x = torch.from_numpy(observations)
    if kind == "cnn":
        x = x.float() / 255
        for weight, bias, stride in zip(blocks[0:6:2], blocks[1:6:2], (4, 2, 1), strict=True):
            x = functional.relu(functional.conv2d(x, weight.permute(0, 3, 1, 2), bias, stride))
        x = functional.relu(functional.linear(x.permute(0, 2, 3, 1).flatten(1), blocks[6], blocks[7]))
        head = blocks[8:]
    else:
        for weight, bias in zip(blocks[0:4:2], blocks[1:4:2], strict=True):
            x = torch.tanh(functional.linear(x, weight, bias))
        head = blocks[4:]
    return functional.linear(x, head[0], head[1]), functional.linear(x, head[2], head[3]).squeeze(-1), head[4]


def loss_of(outputs, values, free):
    rows = torch.arange(1.0, len(values) + 1)
    return (rows * outputs.square().sum(-1)).sum() + (rows * (values - 1).square()).sum() + free.sum()


def close(found, expected, tolerance=1e-4):
    """Compare sums of many terms of both signs, relative to the largest sum: rounding errors scale with the terms."""
    torch.testing.assert_close(found, expected, rtol=0, atol=tolerance * expected.abs().max().item())


@pytest.mark.parametrize(("kind", "space"), [("cnn", PIXELS), ("cnn", UNEVEN), ("mlp", VECTOR)])
@pytest.mark.parametrize("action_space", [TWO_ACTIONS, CONTINUOUS])
def test_written_backward_pass_matches_autograd(kind, space, action_space):
    policy = make_policy(space, action_space)
    rng = np.random.default_rng(0)
    observations = (
        rng.integers(0, 256, (6, *space.shape), np.uint8)
        if kind == "cnn"
        else rng.normal(size=(6, 3)).astype(np.float32)
    )
    outputs, values = forward(policy, observations)

    blocks = blocks_of_z(policy)
    expected_outputs, expected_values, free = reference_outputs(policy, kind, observations, blocks)
    close(outputs, expected_outputs.detach())
    close(values, expected_values.detach())

    expected = torch.autograd.grad(loss_of(expected_outputs, expected_values, free), blocks)
    close(gradient_of_loss(policy, observations, loss_of), torch.cat([block.flatten() for block in expected]))


@pytest.mark.parametrize("shape", [(4, 84, 84), (1, 84, 84), (16, 60, 60)])
def test_bfloat16_equals_float32_to_rounding(shape):
    rng = np.random.default_rng(0)
    observations = rng.integers(0, 256, (80, *shape), np.uint8)
    results = []
    for precision in ("float32", "bfloat16"):
        policy = make_policy(gym.spaces.Box(0, 255, shape, np.uint8), precision=precision)
        results.append((*forward(policy, observations), gradient_of_loss(policy, observations, loss_of)))
    (outputs, values, gradient), (low_outputs, low_values, low_gradient) = results
    close(low_outputs, outputs, 0.02)
    close(low_values, values, 0.02)
    # bfloat16 keeps 8 bits: a sum of many rounded terms is right to a few per cent of the whole vector.
    assert (low_gradient - gradient).norm() < 0.05 * gradient.norm()


@pytest.mark.parametrize(("space", "separate"), [(PIXELS, False), (VECTOR, True)])
def test_orthogonal_initial_values(space, separate):
    policy = make_policy(space, separate=separate)
    *trunk, policy_weight, policy_bias, value_weight, value_bias, _ = blocks_of_z(policy)
    for weight, gain in [*((w, 2.0) for w in trunk[::2]), (policy_weight, 1e-4), (value_weight, 1e-4)]:
        matrix = weight.flatten(1)
        rows, columns = matrix.shape
        product = matrix @ matrix.T if rows <= columns else matrix.T @ matrix
        torch.testing.assert_close(product, gain * torch.eye(min(rows, columns)), rtol=0, atol=2e-5 * gain)
    assert all((bias == 0).all() for bias in [*trunk[1::2], policy_bias, value_bias])


@pytest.mark.parametrize("is_fast", [False, True])
@pytest.mark.parametrize(("precision", "is_shared"), [("float32", True), ("bfloat16", False)])
def test_working_copy_follows_z_at_once_unless_it_is_converted(precision, is_shared, is_fast):
    policy, observations = make_policy(VECTOR, precision=precision, is_fast=is_fast), np.ones((1, 3), "f")
    policy.z[:] = 0.25
    before_refresh = forward(policy, observations)[1]
    policy.refresh()
    value = forward(policy, observations)[1]
    assert torch.equal(before_refresh, value) == is_shared
    assert value.item() == pytest.approx(64 * 0.25 + 0.25)


def test_parameter_counts():
    assert make_policy(PIXELS, gym.spaces.Discrete(4)).z.size == 1_686_693
    small = make_policy(PIXELS, gym.spaces.Discrete(4), kind="cnn-small")
    assert small.z.size == 1_686_693 - 32 * 9 * 64 - 32 - 7 * 7 * 32 * 512
    narrow = make_policy(PIXELS, gym.spaces.Discrete(4), kind="cnn-narrow")
    assert narrow.z.size == 16 * 257 + 32 * 257 + 32 * 289 + 256 * 1569 + 5 * 257


def test_images_with_channels_last_are_accepted():
    space = gym.spaces.Box(0, 255, (96, 80, 3), np.uint8)
    policy = make_policy(space)
    first = make_policy(gym.spaces.Box(0, 255, (3, 96, 80), np.uint8))
    observations = np.random.default_rng(0).integers(0, 256, (2, 96, 80, 3), np.uint8)
    activations, others = policy.trunk.new_activations(2), first.trunk.new_activations(2)
    policy.trunk.encode(Encoding(space).batch(observations), activations[0])
    first.trunk.encode(np.ascontiguousarray(observations.transpose(0, 3, 1, 2)), others[0])
    assert torch.equal(activations[0], others[0])
    assert activations[0].shape == (2, 24, 20, 48)


def test_images_use_convolutions_by_default():
    assert has_large_convolutions(NetworkSettings(), Encoding(PIXELS))
    assert not has_large_convolutions(NetworkSettings(kind="cnn-narrow"), Encoding(PIXELS))
    assert not has_large_convolutions(NetworkSettings(kind="mlp"), Encoding(PIXELS))
    assert not has_large_convolutions(NetworkSettings(), Encoding(VECTOR))


def test_preset_and_network_use_the_shortest_side_of_an_image():
    for sides, expected in (((36, 36), True), ((40, 20), False)):
        encoding = Encoding(gym.spaces.Box(0, 255, (3, *sides), np.uint8))
        assert has_large_convolutions(NetworkSettings(), encoding) == is_large(encoding.shape) == expected


def test_image_blocks_become_channels():
    images = np.random.default_rng(0).integers(0, 256, (2, 3, 10, 13), np.uint8)
    cut = space_to_depth(images, 4, (2, 3))
    assert cut.shape == (2, 2, 3, 48)
    # The square in row 1, column 2: its pixels of one channel follow each other, row by row.
    np.testing.assert_array_equal(cut[1, 1, 2, 16:32], images[1, 1, 4:8, 8:12].flatten())
    np.testing.assert_array_equal(space_to_depth(images, 1, (10, 13)), images.transpose(0, 2, 3, 1))


@pytest.mark.parametrize("network", [{"hidden_sizes": (5,)}, {"hidden_sizes": ()}])
def test_mlp_scales_bytes_to_fractions(network):
    space = gym.spaces.Box(0, 255, (7,), np.uint8)
    policy = make_policy(space, kind="mlp", **network)
    observations = np.random.default_rng(0).integers(0, 256, (6, 7), np.uint8)
    outputs, values = forward(policy, observations)
    expected_outputs, expected_values, *_ = policy.network(torch.from_numpy(observations) / 255)
    close(outputs, expected_outputs.detach())
    close(values, expected_values.detach())
    loss = loss_of(expected_outputs, expected_values, policy.network.distribution.log_std)
    gradients = torch.autograd.grad(loss, [*policy.network.parameters()])
    close(gradient_of_loss(policy, observations, loss_of), torch.cat([gradient.flatten() for gradient in gradients]))


@pytest.mark.parametrize(
    ("observation_space", "action_space", "network", "message"),
    [
        (gym.spaces.Text(16), TWO_ACTIONS, {}, "the observation space is a Text; must be Box"),
        (VECTOR, gym.spaces.Text(5), {}, "the action space is a Text; must be Discrete, MultiDiscrete"),
        (VECTOR, TWO_ACTIONS, {"kind": "cnn"}, "network.kind is 'cnn'"),
        (gym.spaces.Box(0, 255, (20, 20, 3), np.uint8), TWO_ACTIONS, {"kind": "cnn"}, "20 x 20 are too small"),
        (gym.spaces.Box(0, 255, (20, 2, 3), np.uint8), TWO_ACTIONS, {}, "20 x 2 are too small; must be at least 3 x 3"),
    ],
)
def test_unsupported_spaces_are_refused(observation_space, action_space, network, message):
    with pytest.raises(UserError, match=message) as error:
        make_policy(observation_space, action_space, **network)
    assert "\n" not in str(error.value)


@pytest.mark.skipif(torch.cuda.is_available(), reason="torch can use a GPU")
def test_gpu_that_torch_cannot_use_is_named_unless_hidden(tmp_path, monkeypatch, caplog) -> None:
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho 'Tesla V100-SXM2-32GB, 535.104.05'\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert resolve_device("auto") == "cpu" and not caplog.text
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "999")
    assert (
        resolve_device("auto") == "cpu" and "cannot use this node's Tesla V100-SXM2-32GB with driver 535" in caplog.text
    )
