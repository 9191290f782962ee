"""Neither a constant nor a factor in the reward changes what is learnt, unless episodes terminate."""

import numpy as np
import pytest
from support.learners import learn, normalization_for, start_learner

from galampi.algorithms.on_policy.advantages import gae
from galampi.job import load_job

SHAPE = 20, 4
NEVER, ALWAYS = np.zeros(SHAPE, bool), np.ones(SHAPE, bool)
TASKS = {
    "continuous": {"environment.id": "Pendulum-v1", "environment.max_episode_steps": 7},
    "discrete": {"environment.id": "support.vector_envs:Counters"},
    "same step": {"environment.id": "support.vector_envs:Counters", "environment.kwargs.mode": "SameStep"},
    "memory": {"environment.id": "Pendulum-v1", "environment.max_episode_steps": 7, "network.recurrent": "gru"},
    "no discount": {"environment.id": "Pendulum-v1", "learner.gamma": 1},
    "equal rewards": {"environment.id": "MountainCar-v0"},
    "players": {"environment.id": "mpe2.simple_spread_v4:parallel_env", "environment.max_episode_steps": 7},
}


def change_of_parameters(settings, factor, constant):
    """Train for three updates, with a resume before the last."""
    job, state = load_job(None, {"environment.num_envs": 3, "learner.rollout_length": 16} | settings), None
    for num_updates in (2, 1):
        learner, collector = start_learner(job)
        first = learner.parameters.copy()
        learner.load_state(state or learner.state())

        def collect(plain=collector.collect):
            rollout, episodes = plain()
            rollout.rewards[rollout.valid] = factor * (rollout.rewards[rollout.valid] + constant)
            return rollout, episodes

        collector.collect = collect
        learn(learner, collector, num_updates)
        state = learner.state()
    return learner.parameters - first


@pytest.mark.more
@pytest.mark.parametrize("learner", [{"preset": "a2c"}, {"preset": "ppo", "num_minibatches": 1}], ids=["a2c", "ppo"])
@pytest.mark.parametrize("task", [pytest.param(each, marks=[pytest.mark.more] * (each == "players")) for each in TASKS])
def test_constant_and_factor_change_no_step(task, learner):
    settings = TASKS[task] | {"learner": learner}
    plain = change_of_parameters(settings, 1, 0)
    for factor, constant in ((1e-4, 50), (3e3, -200)):
        assert np.linalg.norm(change_of_parameters(settings, factor, constant) - plain) < 0.01 * np.linalg.norm(plain)
    uncentered = change_of_parameters(settings | {"learner.center_rewards": False}, 1, 50)
    assert np.linalg.norm(uncentered - plain) > 0.1 * np.linalg.norm(plain)


def make_normalization():
    normalization, *_ = normalization_for(1, normalize_returns=True, center_rewards=True, gamma=0.9)
    normalization.initialize(np.zeros((1, 1)))
    return normalization


def update(normalization, rewards, terminated=NEVER, valid=ALWAYS, scale=1.0):
    result = normalization.normalize_rewards(np.float32(rewards), terminated, NEVER, valid)
    normalization.write_gradient()
    normalization.step(scale)
    return result


@pytest.mark.parametrize("constant", [-30, 0, 30])
def test_advantages_with_terminations_are_those_of_the_plain_rewards(constant):
    generator, normalization = np.random.default_rng(0), make_normalization()
    (rewards, *values), terminated = generator.normal(size=(3, *SHAPE)), generator.random(SHAPE) < 0.1
    centered = update(normalization, rewards + constant, terminated)
    offset, divisor = normalization.returns.offset(), normalization.returns.divisor()
    expected = gae(rewards + constant, *(offset + divisor * np.array(values)), terminated, NEVER, 0.9, 0.8)
    np.testing.assert_allclose(gae(centered, *values, terminated, NEVER, 0.9, 0.8), expected / divisor, atol=1e-4)
    assert centered.mean() == pytest.approx(0, abs=1e-6)


@pytest.mark.parametrize("when", [0, 10])
def test_outlier_does_not_move_the_mean(when, caplog):
    rollouts, normalization = np.random.default_rng(0).normal(-1000, 1, (20, *SHAPE)), make_normalization()
    rollouts[when, 3, 1] = -1e5
    for rewards in rollouts:
        update(normalization, rewards)
    assert normalization.returns.offset() == pytest.approx(-10_000, abs=1)
    assert normalization.returns.divisor() == pytest.approx((1 - 0.9**2) ** -0.5, rel=0.3)
    assert caplog.messages[0].startswith("a reward is -100000")


@pytest.mark.parametrize("reward", [-1, 0, 0.3, 1e6])
def test_equal_rewards_count_as_a_cost_until_one_differs(reward):
    rewards, normalization = np.full(SHAPE, float(reward)), make_normalization()
    for _ in range(100):
        np.testing.assert_allclose(update(normalization, rewards, scale=0.7), -0.5, rtol=1e-6)
    assert update(normalization, rewards + 1000 * np.eye(*SHAPE))[0, 0] > 1
    assert np.abs(update(normalization, rewards)).max() < 0.05


def test_rollout_without_env_steps_changes_no_mean():
    normalization = make_normalization()
    for valid in (NEVER, ALWAYS, NEVER):
        update(normalization, 2 * valid, valid=valid)
    assert normalization.returns.offset() == pytest.approx(20)


@pytest.mark.parametrize("scale", [1.0, 0.75])
def test_early_and_late_rollouts_weigh_the_same_at_any_scale_of_steps(scale):
    normalization = make_normalization()
    for k in range(200):
        update(normalization, np.full(SHAPE, k < 20), scale=scale)
    assert normalization.returns.offset() == pytest.approx(1, rel=1e-3)
