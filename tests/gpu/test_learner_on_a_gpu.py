"""The learner on a GPU against the same learner on the processor. `make bench PARTS=gpu` runs these tests."""

from types import MappingProxyType

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.learners import on_policy_learner, seen_by

from galampi.job import parse_job
from galampi.learning.networks.recurrence import Memory
from galampi.learning.rollouts.rollout import Rollout

PIXELS = gym.spaces.Box(0, 255, (4, 84, 84), np.uint8)
VECTOR = gym.spaces.Box(-1, 1, (3,), np.float32)
FOUR_ACTIONS = gym.spaces.Discrete(4)
TWO_NUMBERS = gym.spaces.Box(-2, 2, (2,), np.float32)
NETWORKS = [
    {"network.kind": "support.networks:nature"},
    {"network.recurrent": "gru"},
    {"network.recurrent": "lstm"},
]
SPACES = [(PIXELS, FOUR_ACTIONS), (VECTOR, FOUR_ACTIONS), (VECTOR, TWO_NUMBERS)]

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no GPU")


def make_learner(spaces, device, precision="float32", network=MappingProxyType({})):
    job = parse_job("", "test", {"environment.id": "ALE/Pong-v5", **network})  # Its rewards are not normalised.
    return on_policy_learner(
        job, *spaces, total_simulators=16, seed=1, action_seed=7, device=device, precision=precision
    )


def make_rollout(learner, spaces, num_steps=5, num_envs=8):
    """Return a random rollout with one terminated and one truncated episode."""
    observation_space, action_space = spaces
    rng = np.random.default_rng(3)
    activations = learner.policy.trunk.new_activations(num_steps + 1, num_envs)
    shape = (num_steps + 1, num_envs, *observation_space.shape)
    pixels = observation_space.dtype == np.uint8
    observations = rng.integers(0, 256, shape, np.uint8) if pixels else rng.normal(size=shape)
    for each, row in zip(observations, activations[0], strict=True):
        learner.policy.encode(each, row)
    shape = (num_steps, num_envs)
    terminated, truncated, valid = np.zeros(shape, bool), np.zeros(shape, bool), np.ones(shape, bool)
    terminated[1, 0] = truncated[2, 1] = True
    valid[2, 0] = valid[3, 1] = False
    discrete = isinstance(action_space, gym.spaces.Discrete)
    recurrence = learner.policy.network.recurrence
    keeps = torch.from_numpy(rng.random((num_steps + 1, num_envs)) > 0.2)
    return Rollout(
        observations,
        activations,
        rng.integers(0, 4, shape) if discrete else rng.normal(size=(*shape, 2)).astype(np.float32),
        rng.normal(size=shape).astype(np.float32),
        np.zeros((num_steps + 1, num_envs), np.float32),
        terminated,
        truncated,
        valid,
        memory=Memory(recurrence.new_memory(num_envs).state + 0.5, keeps) if recurrence is not None else None,
    )


def gradient_on(device, spaces, precision="float32", network=MappingProxyType({})):
    learner = make_learner(spaces, device, precision, network)
    losses = learner.compute_gradient(next(learner.minibatches(seen_by(learner, make_rollout(learner, spaces)))))
    return learner.gradient.copy(), losses


@pytest.mark.parametrize("spaces", SPACES)
def test_gpu_gradient_matches_the_processor(spaces) -> None:
    (on_gpu, losses), (expected, cpu_losses) = gradient_on("cuda:0", spaces), gradient_on("cpu", spaces)
    # The GPU sums up to 40,000 products in another order.
    assert np.linalg.norm(on_gpu - expected) < 1e-4 * np.linalg.norm(expected)
    assert losses.value_loss == pytest.approx(cpu_losses.value_loss, rel=1e-4)
    assert losses.entropy == pytest.approx(cpu_losses.entropy, rel=1e-4)


@pytest.mark.parametrize("network", NETWORKS)
def test_gpu_gradient_of_other_networks_matches_the_processor(network) -> None:
    on_gpu, expected = (gradient_on(device, SPACES[0], network=network)[0] for device in ("cuda:0", "cpu"))
    assert np.linalg.norm(on_gpu - expected) < 1e-4 * np.linalg.norm(expected)


def test_bfloat16_error_matches_the_processor() -> None:
    expected, _ = gradient_on("cpu", SPACES[0])
    errors = {
        device: np.linalg.norm(gradient_on(device, SPACES[0], "bfloat16")[0] - expected) / np.linalg.norm(expected)
        for device in ("cuda:0", "cpu")
    }
    print(errors)
    assert errors["cuda:0"] < 2 * errors["cpu"]


@pytest.mark.parametrize("spaces", SPACES)
def test_gpu_updates_and_state_match_the_processor(spaces) -> None:
    learners = [make_learner(spaces, device) for device in ("cuda:0", "cpu")]
    for learner in learners:
        for _ in range(5):
            learner.compute_gradient(next(learner.minibatches(seen_by(learner, make_rollout(learner, spaces)))))
            learner.apply_gradient(1e-3)
            learner.refresh()
    on_gpu, expected = (learner.z for learner in learners)
    moved = np.linalg.norm(expected - make_learner(spaces, "cpu").z)
    # RMSprop's first steps are almost the signs of the gradients, and rounding flips signs near 0. Measured: 4.7 %.
    assert np.linalg.norm(on_gpu - expected) < 0.1 * moved
    fresh = make_learner(spaces, "cuda:0")
    fresh.load_state(learners[0].state())
    for learner in (learners[0], fresh):
        learner.compute_gradient(next(learner.minibatches(seen_by(learner, make_rollout(learner, spaces)))))
    np.testing.assert_allclose(fresh.gradient, learners[0].gradient, rtol=1e-4, atol=1e-7)
