"""Losses by hand, and their derivatives against autograd."""

import math

import numpy as np
import pytest
import torch

from galampi.learning.losses import a2c_loss, explained_variance, policy_change, ppo_loss, value_loss


def clipped_objective(log_ratio, advantage, clip_range):
    ratio = log_ratio.exp()
    return -torch.minimum(ratio * advantage, ratio.clamp(1 - clip_range, 1 + clip_range) * advantage)


@pytest.mark.parametrize(
    ("loss", "reference", "constants"),
    [
        (a2c_loss, lambda log_prob, advantage: -log_prob * advantage, ()),
        (value_loss, lambda value, target: (target - value) ** 2, ()),
        (ppo_loss, clipped_objective, (0.2,)),
        (ppo_loss, clipped_objective, (math.inf,)),
    ],
)
def test_loss_and_derivative_match_autograd(loss, reference, constants):
    first, second = np.random.default_rng(0).normal(0, 0.5, (2, 200))
    leaf = torch.tensor(first, requires_grad=True)
    expected = reference(leaf, torch.tensor(second), *constants)
    value, derivative = loss(first, second, *constants)
    np.testing.assert_allclose(value, expected.detach())
    np.testing.assert_allclose(derivative, torch.autograd.grad(expected.sum(), leaf)[0])


def test_ppo_loss_is_finite_for_an_action_that_was_nearly_impossible():
    assert np.isfinite(np.square(ppo_loss(np.float32([200]), np.float32([-1]), 0.2))).all()


def test_policy_change_by_hand():
    divergence, is_clipped = policy_change(np.log([1, 1.1, 2, 0.5]), 0.2)
    np.testing.assert_allclose(divergence, [0, 0.1 - math.log(1.1), 1 - math.log(2), math.log(2) - 0.5])
    assert is_clipped.tolist() == [False, False, True, True]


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
