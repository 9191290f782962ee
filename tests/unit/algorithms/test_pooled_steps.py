"""With `learner.pool_gradients`, the ranks' mean takes the steps of allreduce. Gradients are given, not computed."""

import gymnasium as gym
import numpy as np
import pytest
from support.learners import on_policy_learner

from galampi.job import load_job

NUM_RANKS = 8


def make_learners(pools, **settings):
    """Return the learners of all ranks, and then one that stands for allreduce."""
    settings = {"preset": "a2c", "pool_gradients": pools, "max_grad_norm": 1e9} | settings
    job = load_job(None, {"network.separate": False} | {f"learner.{name}": value for name, value in settings.items()})
    spaces = gym.spaces.Box(-1, 1, (3,)), gym.spaces.Discrete(2)
    return [
        on_policy_learner(job, *spaces, total_simulators=16, seed=1, num_ranks=n) for n in [NUM_RANKS] * NUM_RANKS + [1]
    ]


def take_step(learners, gradients):
    """Take a step on each rank, and average all messages; return the step of that average and the one of allreduce."""
    *ranks, allreduce = learners
    before = np.array([ranks[0].parameters, allreduce.parameters])
    for learner, gradient in zip(learners, [*gradients, gradients.mean(0)], strict=True):
        learner.gradient[: len(gradient)] = gradient
        if learner is not ranks[0]:
            learner.compare_gradient(ranks[0].message)
        learner.apply_gradient(0.01)
    ranks[0].load_state(ranks[0].state() | {"gradient_ratio": ranks[1].state()["gradient_ratio"]})
    mean = np.mean([each.message for each in ranks], axis=0)
    for each in ranks:
        each.message[:] = mean
    return np.array([ranks[0].parameters, allreduce.parameters]) - before


def relative_error(steps):
    return np.linalg.norm(steps[0] - steps[1]) / np.linalg.norm(steps[1])


@pytest.mark.parametrize("pools", [True, False])
def test_steps_have_the_right_length_if_ranks_agree_only_on_the_large_values(pools):
    learners, rng = make_learners(pools), np.random.default_rng(0)
    for _ in range(200):
        gradients = rng.normal(size=(NUM_RANKS, learners[0].parameters.size))
        gradients[:, :20] = 30 * gradients[0, :20]
        steps = take_step(learners, gradients)
    assert (relative_error(steps) < 0.15) == pools


@pytest.mark.parametrize("pools", [True, False])
def test_one_long_gradient_is_not_clipped_if_the_mean_is_short_enough(pools):
    learners, rng = make_learners(pools, max_grad_norm=0.5), np.random.default_rng(0)
    for step in range(201):
        gradients = rng.normal(size=(NUM_RANKS, size := learners[0].parameters.size)) * 0.5 / np.sqrt(size)
        gradients[3] *= 6 if step == 200 else 1
        steps = take_step(learners, gradients)
    along_the_long_one = steps @ gradients[3]
    assert (along_the_long_one[0] / along_the_long_one[1] > 0.7) == pools


def test_steps_are_not_clipped_long_after_a_huge_gradient():
    learners, rng = make_learners(True, max_grad_norm=0.5), np.random.default_rng(0)
    for step in range(150):
        gradients = rng.normal(size=(NUM_RANKS, size := learners[0].parameters.size)) * 0.5 / np.sqrt(size)
        steps = take_step(learners, gradients * (1000 if step == 3 else 1))
    assert relative_error(steps) < 0.2


def test_only_pooled_messages_of_a2c_hold_the_mean_square():
    pooled, plain = (make_learners(pools)[0] for pools in (True, False))
    assert pooled.message.size == plain.message.size + plain.parameters.size
