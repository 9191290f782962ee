"""The standard deviation of continuous actions has a minimum, and the entropy bonus raises it only so far."""

import gymnasium as gym
import numpy as np
import pytest
from support.learners import log_std_of, sampler_for, start_learner

from galampi.job import load_job, parse_job


@pytest.mark.parametrize(
    ("learning_rate", "before", "after"),
    [(0.01, 0.001, 0.05), (0.001, 0.02, 0.02), (0.0, 1e-4, 1e-4), (0.5, 0.01, 1.0)],
)
def test_optimizer_step_keeps_deviation_above_five_learning_rates(learning_rate, before, after):
    learner, _ = start_learner(parse_job("", "test", {"environment.id": "Pendulum-v1", "environment.num_envs": "1"}))
    log_std_of(learner)[:] = np.log(before)
    learner.apply_gradient(learning_rate)  # The gradient is 0.
    np.testing.assert_allclose(np.exp(log_std_of(learner)), after, rtol=1e-5)


@pytest.mark.parametrize(
    ("scale_actions", "deviation", "rises"), [(True, 0.9, True), (True, 1.1, False), (False, 1.1, True)]
)
def test_entropy_bonus_raises_deviation_only_to_half_the_range(scale_actions, deviation, rises):
    settings = {"environment.id": "Pendulum-v1", "environment.scale_actions": scale_actions}
    learner, collector = start_learner(parse_job("", "test", {**settings, "learner.normalize_advantages": False}))
    log_std_of(learner)[:] = np.log(deviation)
    learner.refresh()
    batch = next(learner.minibatches(collector.collect()[0]))
    learner.compute_gradient(batch._replace(advantage=0 * batch.advantage))
    before = log_std_of(learner).copy()
    learner.apply_gradient(0.001)
    assert (log_std_of(learner) > before).all() == rises


def test_entropy_of_unbounded_actions_keeps_its_gradient():
    space = gym.spaces.Tuple([gym.spaces.Box(np.float32([-5, 0]), np.float32([5, np.inf])), gym.spaces.Discrete(2)])
    *_, gradient = sampler_for(space, log_std=[1.0, 1.0])[0].likelihood(np.zeros((1, 4), np.float32), np.zeros((1, 3)))
    assert gradient.tolist() == [[0, 0, 0, 0, 0, 1]]


@pytest.mark.parametrize("std", [0.1, 2.0])
def test_first_actions_have_the_initial_deviation(std):
    job = load_job(None, {"environment.id": "Pendulum-v1", "learner": {"initial_action_std": std, "preset": "ppo"}})
    assert start_learner(job)[1].collect()[0].actions.std() == pytest.approx(std, rel=0.1)
