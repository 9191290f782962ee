"""Fast paths against the plain torch that defines the learner, and the choice between the two."""

import copy

import numpy as np
import pytest
import torch
from support.learners import learn, log_std_of, start_learner
from torch import nn

from galampi.algorithms.on_policy import objective
from galampi.job import load_job
from galampi.learning import ActionDistribution, vectors
from galampi.learning.networks import architectures
from galampi.learning.optimizers import optimizer

PPO = {"learner.preset": "ppo", "learner.num_epochs": 1, "learner.num_minibatches": 2}
CORNERS = {"environment.id": "support.image_envs:Corners"}
PRIVILEGED = {"environment.id": "support.privileged_envs:Privileged", "network.critic_keys": ["state"]}


def start(settings, **arguments):
    defaults = {"environment.id": "CartPole-v1", "environment.num_envs": 3, "learner.rollout_length": 20}
    return start_learner(load_job(None, defaults | settings), **arguments)


def first_step(settings, *, is_fast):
    """Return losses, gradient and optimizer step for the first minibatch of the same actions."""
    learner, collector = start(settings, is_fast=is_fast)
    rng, sampler = np.random.default_rng(0), learner.policy.sampler
    learner.parameters += 0.05 * rng.standard_normal(learner.parameters.size, np.float32)
    learner.refresh()
    # The two ways use random numbers differently, so both take the mode of noisy outputs.
    draw = sampler.draw
    sampler.draw = lambda t, outputs, masks: [
        draw(t, outputs, masks),
        sampler.mode(outputs + rng.standard_normal(outputs.shape, np.float32), masks),
    ][1]
    rollout, _ = collector.collect()
    if rollout.log_probs is not None:
        rollout.log_probs[:] = rng.uniform(-2, 0, rollout.log_probs.shape)
    learner.policy.generator.manual_seed(0)
    losses = learner.compute_gradient(next(learner.minibatches(rollout)), 0.25)
    gradient, before = learner.gradient[: learner.parameters.size].copy(), learner.parameters.copy()
    learner.apply_gradient(0.1)
    return np.array(losses[:5]), rollout.values, gradient, learner.parameters - before


def assert_same_step(settings):
    results = zip(first_step(settings, is_fast=True), first_step(settings, is_fast=False), strict=True)
    # The step divides by the gradient's size, which magnifies the rounding of tiny gradients.
    for (found, expected), tolerance in zip(results, (1e-4, 1e-4, 1e-4, 1e-2), strict=True):
        np.testing.assert_allclose(found, expected, rtol=0, atol=tolerance * np.nanmax(np.abs(expected)))


@pytest.mark.more
@pytest.mark.parametrize("learner", [{"learner.preset": "a2c"}, PPO], ids=["a2c", "ppo"])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"network.separate": False, "network.hidden_sizes": [7, 300, 1], "learner.optimizer": "rmsprop-tf"},
        {"network.hidden_sizes": [200, 200]},
        {"network.hidden_sizes": []},
        {"network.recurrent": "lstm", "network.recurrent_size": 5},
        {"network.kind": "support.networks:Trunk"},
        {"environment.id": "Pendulum-v1"},
        {"environment.id": "Taxi-v4"},
        {"environment.id": "support.nested_envs:Drive", "environment.kwargs": {"mask": "named"}},
        PRIVILEGED,
        CORNERS,
        CORNERS | {"network.kind": "cnn-lean"},
        CORNERS | {"network.kind": "cnn-narrow"},
        CORNERS | {"learner.center_images": False, "network.recurrent": "gru", "network.separate": True},
        CORNERS | {"network.kind": "mlp", "network.hidden_sizes": [4], "learner.center_images": False},
    ],
)
def test_fast_paths_compute_the_step_of_plain_torch(settings, learner, caplog):
    caplog.set_level("INFO")
    assert_same_step(learner | settings)
    assert "differs from its fast path" not in caplog.text


def test_fast_paths_run_the_default_learner_without_a_torch_module(monkeypatch):
    learner, collector = start(PPO)
    monkeypatch.setattr(nn.Module, "__call__", None)
    monkeypatch.setattr(torch.Tensor, "lerp_", None)
    assert len(learn(learner, collector)) == 2


def changed_layers(*middle):
    return lambda network, length: [nn.Linear(length, 8), *copy.deepcopy(middle), nn.Linear(8, 8), nn.Tanh()]


ORIGINAL_FORWARD, ORIGINAL_STEP = ActionDistribution.forward, optimizer.take_step


@pytest.mark.more
@pytest.mark.parametrize(
    ("owner", "name", "changed"),
    [
        (objective, "ppo_loss", lambda ratios, advantages, clip_range: -ratios * advantages),
        (objective.Objective, "value_loss", lambda self, batch: (batch.values - batch.returns).abs().mean()),
        (objective.Objective, "value_loss", lambda self, batch: batch.features.sum() * batch.observations.sum()),
        (ActionDistribution, "forward", lambda self, outputs, masks: ORIGINAL_FORWARD(self, 2 * outputs, masks)),
        (optimizer, "take_step", lambda z, gradient, *others: ORIGINAL_STEP(z, -gradient, *others)),
        (architectures, "vector_layers", changed_layers(nn.ReLU())),
        (architectures, "vector_layers", changed_layers(nn.GELU())),
        (architectures, "vector_layers", changed_layers(nn.LayerNorm(8), nn.Tanh())),
    ],
)
def test_change_of_the_definition_takes_effect(monkeypatch, owner, name, changed):
    monkeypatch.setattr(architectures, "vector_layers", changed_layers(nn.Tanh()))
    before = first_step(PPO, is_fast=True)[-1]
    monkeypatch.setattr(owner, name, changed)
    after = first_step(PPO, is_fast=True)[-1]
    assert before.shape != after.shape or not np.allclose(before, after, atol=1e-3)
    assert_same_step(PPO)


def test_capped_entropy_has_the_same_gradient_both_ways():
    gradients = []
    for is_fast in (False, True):
        learner, collector = start({"environment.id": "Pendulum-v1"}, is_fast=is_fast)
        batch = next(learner.minibatches(collector.collect()[0]))
        for log_std in (-0.1, 0.1):
            log_std_of(learner)[:] = log_std
            learner.compute_gradient(batch._replace(advantage=0 * batch.advantage))
            gradients.append(learner.gradient[learner.parameters.size - 1])
    assert gradients == pytest.approx([-0.01, 0, -0.01, 0])


def test_vector_operations_match_numpy():
    a, b = np.random.default_rng(0).standard_normal((2, 10), np.float32)
    assert vectors.norm(a) == pytest.approx(np.linalg.norm(a))
    assert vectors.dot(a, b) == pytest.approx(a @ b, rel=1e-5)
    vectors.sum_chunks(a, np.float32([1, -1, 1]), 2.0, out := np.empty(4, np.float32))
    np.testing.assert_allclose(out, 2 * (a[:4] - a[4:8] + np.pad(a[8:], (0, 2))), atol=1e-6)
    assert vectors.mean_variance(a, b) == pytest.approx(np.mean(b - a * a), rel=1e-5)
    matrix, column = np.stack([a, b, a * b]), np.float32([2, 0, -1])
    np.testing.assert_allclose(vectors.multiply_rows(matrix, a), matrix @ a, atol=1e-5)
    vectors.add_weighted_rows(out := b.copy(), column, matrix)
    np.testing.assert_allclose(out, b + column @ matrix, atol=1e-6)
    vectors.subtract_outer(out := matrix.copy(), column, a)
    np.testing.assert_allclose(out, matrix - np.outer(column, a), atol=1e-6)
    result, *means = vectors.standardize_and_average(a, np.float32(b > 0), 1.0, 2.0)
    np.testing.assert_allclose(result, (a - 1) / 2, rtol=1e-6)
    assert means == pytest.approx([a[b > 0].mean(), np.square(a[b > 0]).mean()], rel=1e-5)
    rewards, carried = np.ones((3, 1)), np.array([4.0])
    vectors.discounted_sums(rewards, np.array([[False], [True], [False]]), 0.5, carried)
    assert (rewards.ravel().tolist(), carried.tolist()) == ([5, 3.5, 1], [0.5])
