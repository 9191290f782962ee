"""The losses of A2C and PPO, and their statistics, by hand."""

import math

import numpy as np
import pytest
import torch
from support.learners import start_learner

from galampi.algorithms.on_policy.advantages import explained_variance
from galampi.algorithms.on_policy.objective import a2c_loss, ppo_loss
from galampi.job import load_job


def test_a2c_loss_by_hand():
    assert a2c_loss(torch.tensor([-1.0, -2.0]), torch.tensor([3.0, -1.0])).tolist() == [3, -2]


@pytest.mark.parametrize(
    ("clip_range", "expected"), [(0.25, [-1.25, -0.5, 2, 0.75, -1]), (math.inf, [-2, -0.5, 2, 0.5, -1])]
)
def test_ppo_loss_by_hand(clip_range, expected):
    ratios, advantages = torch.tensor([[2, 0.5, 2, 0.5, 1], [1, 1, -1, -1, 1]])
    assert ppo_loss(ratios, advantages, clip_range).tolist() == expected


def losses_with_ratios(log_ratios, is_fast):
    settings = {"learner.rollout_length": 2, "learner.num_epochs": 2, "learner.clip_range": 0.2}
    job = load_job(None, {"environment.id": "CartPole-v1", "environment.num_envs": 2} | settings)
    learner, collector = start_learner(job, is_fast=is_fast)
    batch = next(learner.minibatches(collector.collect()[0]))
    batch.old_log_prob[:] -= log_ratios
    batch.advantage[:] = -1
    return learner.compute_gradient(batch), learner.gradient


@pytest.mark.parametrize("is_fast", [False, True])
def test_ppo_loss_is_finite_for_an_action_that_was_nearly_impossible(is_fast):
    losses, gradient = losses_with_ratios(200, is_fast)
    assert np.isfinite(np.square(gradient)).all() and math.isfinite(losses.policy_loss)


@pytest.mark.parametrize("is_fast", [False, True])
def test_policy_change_by_hand(is_fast):
    losses, _ = losses_with_ratios(np.log([1, 1.1, 2, 0.5]), is_fast)
    assert losses.approx_kl == pytest.approx(
        np.mean([0, 0.1 - math.log(1.1), 1 - math.log(2), math.log(2) - 0.5]), 1e-5
    )
    assert losses.clip_fraction == 0.5


@pytest.mark.parametrize(
    ("value", "target", "expected"),
    [
        ([1, 3], [0, 2], 1),
        ([5, 5], [0, 2], 0),
        ([0, 1], [0, 2], 0.75),
        ([9, 0], [0, 2], -1),
        ([0, 1], [2, 2], math.nan),
        ([], [], math.nan),
    ],
)
def test_explained_variance_by_hand(value, target, expected):
    np.testing.assert_equal(explained_variance(np.float32(value), np.float32(target)), expected)
