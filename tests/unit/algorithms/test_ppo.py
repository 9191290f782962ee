"""Several optimizer steps per rollout."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.learners import log_std_of, on_policy_learner, seen_by

from galampi.algorithms.on_policy.advantages import AdvantageMoments
from galampi.environments import make_simulators
from galampi.job import parse_job
from galampi.learning.rollouts.collector import RolloutCollector

IMAGES = "support.image_envs:Corners"


def make_collector(environment_id="CartPole-v1", num_envs=4, num_ranks=1, separate="auto", **learner):
    settings = {f"learner.{key}": str(value).lower() for key, value in learner.items()}
    recurrent = settings.pop("learner.recurrent", "none")
    job = parse_job(
        "",
        "test",
        {
            "environment.id": environment_id,
            "environment.num_envs": str(num_envs),
            "learner.rollout_length": "6",
            **({} if environment_id == IMAGES else {"network.hidden_sizes": "[8]"}),
            "network.separate": separate,
            **({"network.recurrent": recurrent, "network.recurrent_size": "4"} if recurrent != "none" else {}),
            **settings,
        },
    )
    simulators = make_simulators(job.environment, seed=5, num_threads=1, life_ends_return=False)
    spaces = simulators.single_observation_space, simulators.single_action_space
    learner = on_policy_learner(
        job, *spaces, total_simulators=4, seed=1, action_seed=1, device="cpu", precision="float32", num_ranks=num_ranks
    )
    return RolloutCollector(job, simulators, learner.policy), learner


def learn(collector, learner, num_updates=5):
    for _ in range(num_updates):
        rollout, _ = collector.collect()
        for batch in learner.minibatches(rollout):
            learner.compute_gradient(batch)
            learner.apply_gradient(1e-3)
            learner.refresh()
    return learner.z.copy()


@pytest.mark.parametrize("recurrent", ["none", "gru"])
def test_ppo_with_one_pass_and_no_clipping_equals_a2c(recurrent):
    """At a probability ratio of 1, the gradient of the ratio equals the gradient of log_prob."""
    a2c = learn(*make_collector(recurrent=recurrent))
    one_pass = learn(*make_collector(recurrent=recurrent, num_epochs=1, num_minibatches=1, clip_range=0))
    np.testing.assert_array_equal(one_pass, a2c)
    clipped = learn(*make_collector(recurrent=recurrent, num_epochs=1, num_minibatches=1, clip_range=0.2))
    np.testing.assert_array_equal(clipped, a2c)


@pytest.mark.parametrize("recurrent", ["none", "lstm"])
def test_each_epoch_uses_each_row_once(recurrent):
    collector, learner = make_collector(recurrent=recurrent, num_epochs=3, num_minibatches=2)
    rollout, _ = collector.collect()
    batches = list(learner.minibatches(rollout))
    assert len(batches) == learner.num_steps == 6
    for epoch in range(3):
        targets = np.concatenate([batch.target for batch in batches[2 * epoch : 2 * epoch + 2]])
        whole = torch.from_numpy(rollout.rewards * 0).flatten()
        assert len(targets) == len(whole)
        assert sorted(targets) == sorted(np.concatenate([b.target for b in batches[:2]]))


@pytest.mark.parametrize("environment_id", ["CartPole-v1", "Pendulum-v1", IMAGES])
@pytest.mark.parametrize("recurrent", ["none", "gru"])
def test_unchanged_parameters_give_a_ratio_of_1(environment_id, recurrent):
    """With a ratio of 1, the minibatch gradients of one pass add up to the rollout's gradient."""
    parts = make_collector(environment_id, recurrent=recurrent, num_minibatches=2, clip_range=0.2)
    whole = make_collector(environment_id, recurrent=recurrent)
    gradients = []
    for collector, learner in (parts, whole):
        rollout, _ = collector.collect()
        total = 0
        for batch in learner.minibatches(rollout):
            learner.compute_gradient(batch)
            total = total + learner.gradient[: len(learner.parameters)] * batch.num_valid / rollout.num_valid
        gradients.append(total)
    np.testing.assert_allclose(*gradients, rtol=0, atol=1e-5 * np.abs(gradients[1]).max())


def test_received_parameters_act_from_the_next_step_on():
    collector, learner = make_collector(num_epochs=2)
    wanted = [0, 1, 1, 0, 1, 0]

    def before_step(t):
        # The bias of the policy head lies before the 9 parameters of the value head.
        learner.parameters[-11:-9] = 100 * np.eye(2)[wanted[t]]
        return True

    rollout, _ = collector.collect(before_step)
    assert rollout.actions.T.tolist() == [wanted] * 4
    # Each action was certain for the policy that took it.
    np.testing.assert_allclose(rollout.log_probs, 0, atol=1e-6)


def test_log_probs_have_the_deviation_of_the_policy_that_acted():
    collector, learner = make_collector("Pendulum-v1", num_epochs=2)
    learner.parameters[:] = 0
    log_stds = np.linspace(-2, 1, 6)

    def before_step(t):
        log_std_of(learner)[:] = log_stds[t]
        return True

    rollout, _ = collector.collect(before_step)
    normal = torch.distributions.Normal(0, torch.tensor(log_stds).exp()[:, None])
    np.testing.assert_allclose(rollout.log_probs, normal.log_prob(torch.tensor(rollout.actions[..., 0])), atol=1e-5)


@pytest.mark.parametrize(
    ("environment_id", "recurrent"), [("CartPole-v1", "none"), ("CartPole-v1", "gru"), (IMAGES, "none")]
)
def test_minibatches_outlive_their_rollout(environment_id, recurrent):
    """The first optimizer step changes the statistics of the observations, and the next rollout takes them up."""
    gradients = []
    for collects_again in (False, True):
        collector, learner = make_collector(
            environment_id, recurrent=recurrent, num_epochs=2, normalize_observations="auto"
        )
        batches = learner.minibatches(collector.collect()[0])
        next(batches)
        learner.policy.normalization.step(1.0)
        state = learner.policy.generator.get_state()
        for _ in range(8 * collects_again):
            collector.collect()
        learner.policy.generator.set_state(state)
        learner.compute_gradient(next(batches))
        gradients.append(learner.gradient[: learner.parameters.size])
    np.testing.assert_array_equal(*gradients)


@pytest.mark.parametrize("recurrent", ["none", "gru"])
@pytest.mark.parametrize("has_messages", [False, True])
def test_values_are_those_of_the_newest_parameters(recurrent, has_messages):
    collector, learner = make_collector(recurrent=recurrent, num_epochs=2)
    rng = np.random.default_rng(0)

    def before_step(t):
        learner.parameters += rng.normal(size=learner.parameters.shape) * has_messages
        learner.refresh()
        return has_messages

    rollout, _ = collector.collect(before_step)
    np.testing.assert_allclose(rollout.values, seen_by(learner, rollout).values, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    ("recurrent", "separate"), [("none", "false"), ("none", "true"), ("lstm", "false"), ("gru", "true")]
)
def test_values_of_large_images_are_computed_while_acting(recurrent, separate):
    collector, learner = make_collector(IMAGES, recurrent=recurrent, separate=separate, num_epochs=2)
    for _ in range(3):
        rollout, _ = collector.collect()
        assert not rollout.activations and rollout.observations.dtype == np.uint8
        np.testing.assert_allclose(rollout.values, seen_by(learner, rollout).values, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(("ratios", "is_clipped"), [((1.25, 0.75), True), ((1.15, 0.75), False), ((1.25, 0.85), False)])
def test_clipping_ends_the_gradient_of_ratios_beyond_the_range(ratios, is_clipped):
    collector, learner = make_collector(num_minibatches=2, clip_range=0.2, value_coefficient=0, entropy_coefficient=0)
    rollout, _ = collector.collect()
    batch = next(learner.minibatches(rollout))
    batch.advantage[::2] *= -1
    # The first probability ratio is that of actions with a positive advantage.
    batch.old_log_prob[:] -= np.log(np.where(batch.advantage > 0, *ratios))
    learner.compute_gradient(batch)
    assert learner.gradient[: len(learner.parameters)].any() != is_clipped


@pytest.mark.parametrize(("std", "expected"), [(100, 1), (0.1, 1), (0.001, 0.01)])
def test_single_advantages_are_normalized_by_many_and_tiny_ones_stay_small(std, expected):
    moments = AdvantageMoments(*np.zeros((2, 2), np.float32))
    normalized = []
    for advantage in std * np.resize(np.float32([4, 2]), (400, 1)):
        normalized += moments.normalized(advantage, np.ones(1, np.float32), min_std=0.1).tolist()
        moments.step()
    # The running mean lags behind the alternating values by 5 % of their deviation.
    assert normalized[-2:] == pytest.approx([1.05 * expected, -1.05 * expected], rel=0.02)


def test_minibatch_of_one_row_has_a_policy_gradient():
    settings = {"num_minibatches": 6, "normalize_advantages": True, "value_coefficient": 0, "entropy_coefficient": 0}
    collector, learner = make_collector(num_envs=1, **settings)
    for batch in learner.minibatches(collector.collect()[0]):
        assert batch.num_valid == 1
        learner.compute_gradient(batch)
        assert learner.gradient[: learner.parameters.size].any()
        learner.apply_gradient(1e-3)


class Scaled(gym.Env):
    """An environment that gives the reward `size * action` in a random fifth of its steps."""

    observation_space = gym.spaces.Box(-np.inf, np.inf, (2,), np.float64)
    action_space = gym.spaces.Discrete(2)

    def __init__(self, size=1.0):
        self.size = size

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.now = 0
        return self.np_random.normal(size=2), {}

    def step(self, action):
        self.now += 1
        reward = self.size * float(action) if self.np_random.random() < 0.2 else 0.0
        return self.np_random.normal(size=2), reward, self.now == 9, False, {}


@pytest.mark.parametrize("size", [1e-6, 0.01, 100.0, 1e6])
def test_parameters_do_not_depend_on_the_size_of_rewards(size):
    learnt = []
    for each in (1.0, size):
        gym.register("Scaled-v0", entry_point=Scaled, kwargs={"size": each})
        learnt.append(learn(*make_collector("Scaled-v0"), num_updates=20))
        del gym.registry["Scaled-v0"]
    num_parameters = len(learnt[0]) - 7  # Without the count, and the means of returns and rewards.
    np.testing.assert_allclose(learnt[1][:num_parameters], learnt[0][:num_parameters], rtol=0, atol=1e-4)
