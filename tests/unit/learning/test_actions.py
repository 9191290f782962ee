"""Action distributions, masks, and conversion to the actions of a space."""

import itertools
import math

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.learners import draw, sampler_for
from torch.distributions import Categorical, Normal

from galampi.environments.spaces.action_encoding import Actuation
from galampi.errors import UserError
from galampi.fast_paths.sampler import masked

both_ways = pytest.mark.parametrize("is_fast", [False, True])


def test_joint_log_prob_and_entropy_are_sums():
    """Over all 2 x 3 actions the probabilities sum to 1, and -sum p log p is the entropy."""
    sampler, _ = sampler_for(gym.spaces.MultiDiscrete([2, 3]))
    outputs = np.random.default_rng(0).standard_normal((1, 5), np.float32).repeat(6, 0)
    every = np.array(list(itertools.product(range(2), range(3))))
    log_prob, entropy, *_ = sampler.likelihood(outputs, every)
    assert np.exp(log_prob).sum() == pytest.approx(1)
    assert entropy[0] == pytest.approx(-(np.exp(log_prob) * log_prob).sum())
    assert sampler.mode(outputs, None)[0].tolist() == every[log_prob.argmax()].tolist()


@both_ways
def test_discrete_samples_match_their_probabilities(is_fast):
    sampler, _ = sampler_for(gym.spaces.Discrete(4), is_fast=is_fast)
    drawn = draw(sampler, np.log([0.2, 0.5, 0.02, 0.28]) + 1, 40_000)
    np.testing.assert_allclose(np.bincount(drawn) / 40_000, [0.2, 0.5, 0.02, 0.28], atol=0.01)
    sampler, _ = sampler_for(gym.spaces.MultiDiscrete([2, 2]), is_fast=is_fast)
    # Three standard deviations of a mean of 20,000 bits: 3 sqrt(p (1 - p) / 20000).
    np.testing.assert_allclose(draw(sampler, np.log([0.2, 0.8, 0.7, 0.3]), 20_000).mean(0), [0.8, 0.3], atol=0.01)


@both_ways
def test_continuous_samples_match_mean_and_standard_deviation(is_fast):
    sampler, _ = sampler_for(gym.spaces.Box(-2, 2, (2,)), is_fast=is_fast, log_std=[-1, 0.5])
    drawn = draw(sampler, [3.0, -1.0], 40_000)
    np.testing.assert_allclose(drawn.mean(0), [3, -1], atol=0.03)
    np.testing.assert_allclose(drawn.std(0), np.exp([-1, 0.5]), rtol=0.02)


@pytest.mark.parametrize(
    ("space", "reference"),
    [
        (gym.spaces.Discrete(4, start=2), lambda x: [Categorical(logits=x)]),
        (gym.spaces.MultiDiscrete([2, 3]), lambda x: [Categorical(logits=x[:, :2]), Categorical(logits=x[:, 2:])]),
        (gym.spaces.Box(-np.inf, np.inf, (3,)), lambda x: [Normal(x[:, k], x[:, 3 + k].exp()) for k in range(3)]),
    ],
)
def test_likelihood_and_its_gradients_match_torch(space, reference):
    rng, (sampler, network) = np.random.default_rng(0), sampler_for(space)
    outputs = rng.standard_normal((6, network.distribution.num_outputs), np.float32)
    free = network.distribution.log_std.detach().numpy()
    free[:] = rng.standard_normal(len(free))
    drawn = draw(sampler, outputs, 6)
    operands = torch.tensor(np.hstack([outputs, np.tile(free, (6, 1))]), requires_grad=True)
    numbers = torch.from_numpy(drawn).view(6, -1).T
    log_prob = sum(part.log_prob(number) for part, number in zip(reference(operands), numbers, strict=True))
    entropy = sum(part.entropy() for part in reference(operands))
    expected = log_prob, entropy, *(torch.autograd.grad(each.sum(), operands)[0] for each in (log_prob, entropy))
    for found, wanted in zip(sampler.likelihood(outputs, drawn), expected, strict=True):
        torch.testing.assert_close(torch.from_numpy(found).expand_as(wanted), wanted)


def test_binary_actions_are_categories_of_two():
    sampler, network = sampler_for(gym.spaces.MultiBinary((2, 3)))
    assert network.distribution.num_outputs == 12
    assert sampler.mode(np.zeros((1, 12)), None).shape == (1, 6)


def test_masked_actions_have_no_probability_and_no_gradient():
    sampler, _ = sampler_for(gym.spaces.Discrete(3))
    allowed = masked(np.float32([[5, 1, 1], [1, 2, 3]]), np.array([[False, True, True], [False, False, False]]))
    assert set(draw(sampler, allowed[0], 1000).tolist()) == {1, 2}
    log_prob, entropy, *gradients = sampler.likelihood(allowed, np.array([1, 0]))
    assert log_prob.tolist() == pytest.approx([-math.log(2), -math.log(3)])
    assert entropy.tolist() == pytest.approx([math.log(2), math.log(3)])
    for gradient in gradients:
        assert np.isfinite(gradient).all() and gradient[0, 0] == 0


@pytest.mark.parametrize(
    ("low", "high"), [(-1, 1), (-100, 100), (0, 0.01), (-0.01, 0.01), (5, 6), (-3e38, 3e38), (-np.inf, np.inf)]
)
def test_policy_actions_are_scaled_to_minus_1_and_1(low, high):
    space = gym.spaces.Box(np.float32(low), np.float32(high), (2, 1))
    actuation = Actuation(space)
    assert actuation.shape == (2,)
    ends = actuation(np.float32([-1, 1])), actuation(np.float32([-7, 0]))
    for action in ends:
        assert action.shape == (2, 1) and action.dtype == np.float32 and space.contains(action)
    if abs(high) < 1e30:
        np.testing.assert_array_equal(ends[0].ravel(), [space.low[0, 0], space.high[0, 0]])
        np.testing.assert_allclose(ends[1].ravel(), np.float32([low, (low + high) / 2]), rtol=1e-6)
    else:
        np.testing.assert_array_equal(ends[1].ravel(), [-7, 0])


@pytest.mark.promise
def test_actions_have_the_shape_and_start_of_their_space():
    space = gym.spaces.MultiDiscrete([[2, 3], [4, 5]], start=[[0, 1], [2, 3]])
    action = Actuation(space)(np.array([1, 2, 3, 4]))
    np.testing.assert_array_equal(action, [[1, 3], [5, 7]])
    assert space.contains(action)
    bits = gym.spaces.MultiBinary((2, 2))
    assert bits.contains(Actuation(bits)(np.array([1, 0, 1, 1])))
    whole = gym.spaces.Box(0, 10, (2,), np.int64)
    np.testing.assert_array_equal(Actuation(whole)(np.float32([-1, 0.4])), [0, 7])


@pytest.mark.parametrize(
    ("space", "actions"),
    [
        (gym.spaces.Discrete(3, start=2), [1]),
        (gym.spaces.Discrete(3, start=2), [5]),
        (gym.spaces.Discrete(3), [0.0]),
        (gym.spaces.Discrete(3), [[0]]),
        (gym.spaces.MultiDiscrete([2, 3]), [[2, 0]]),
        (gym.spaces.MultiDiscrete([2, 3]), [[0, -1]]),
        (gym.spaces.MultiBinary(2), [[0, 2]]),
        (gym.spaces.Box(-1, 1, (2,)), [[0.0]]),
    ],
)
def test_invalid_actions_are_refused(space, actions):
    with pytest.raises(ValueError, match="actions"):
        Actuation(space).check(np.array(actions))


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_diverged_policy_is_reported_in_one_line(value):
    with pytest.raises(UserError, match="an action of the policy is not finite: training has diverged"):
        Actuation(gym.spaces.Box(-1, 1, (2,))).check(np.array([[0.0, value]]))


def test_unsupported_action_spaces_are_refused():
    for space in (gym.spaces.Dict(), gym.spaces.Text(4), gym.spaces.Box(0, 1, (0,))):
        for refuse in (Actuation, sampler_for):
            with pytest.raises(UserError, match="the action space is a") as error:
                refuse(space)
            assert "\n" not in str(error.value)
