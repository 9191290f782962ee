"""Several optimizer steps per rollout."""

import gymnasium as gym
import numpy as np
import pytest
import torch

from galampi.environments import make_simulators
from galampi.job import parse_job
from galampi.learning import Learner, RolloutCollector
from galampi.learning.match_allreduce import GradientRatio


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
            "network.hidden_sizes": "[8]",
            "network.separate": separate,
            **({"network.recurrent": recurrent, "network.recurrent_size": "4"} if recurrent != "none" else {}),
            **settings,
        },
    )
    simulators = make_simulators(job.environment, seed=5, num_threads=1, life_ends_return=False)
    spaces = simulators.single_observation_space, simulators.single_action_space
    learner = Learner(
        job, *spaces, total_simulators=4, seed=1, action_seed=1, device="cpu", precision="float32", num_ranks=num_ranks
    )
    return RolloutCollector(job, simulators, learner), learner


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


@pytest.mark.parametrize("environment_id", ["CartPole-v1", "Pendulum-v1"])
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
    remaining = iter(wanted)

    def receive():
        # The bias of the policy head lies before the 9 parameters of the value head.
        learner.parameters[-11:-9] = 100 * np.eye(2)[next(remaining)]
        return True

    rollout, _ = collector.collect(receive)
    assert rollout.actions.T.tolist() == [wanted] * 4


@pytest.mark.parametrize("recurrent", ["none", "gru"])
@pytest.mark.parametrize("has_messages", [False, True])
def test_activations_are_those_of_the_newest_parameters(recurrent, has_messages):
    """PPO must compare its steps with the averaged policy that they start from."""
    collector, learner = make_collector(recurrent=recurrent, num_epochs=2)
    rng = np.random.default_rng(0)

    def receive():
        learner.parameters += rng.normal(size=learner.parameters.shape) * has_messages
        return has_messages

    rollout, _ = collector.collect(receive)
    stored = [layer.clone() for layer in rollout.activations]
    memory = rollout.memory.copy(len(rollout.values)) if rollout.memory else None
    learner.policy.forward([layer.flatten(0, 1) for layer in rollout.activations], memory)
    for layer, expected in zip(stored, rollout.activations, strict=True):
        np.testing.assert_allclose(layer, expected, rtol=1e-5, atol=1e-6)


def test_a2c_acts_with_one_policy_a_rollout():
    """A2C's gradient reuses the activations of the rollout."""
    collector, _ = make_collector()
    calls = []
    collector.collect(lambda: not calls.append(None))
    assert len(calls) == 1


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


@pytest.mark.parametrize(("std", "share"), [(100, 1), (0.1, 1), (0.001, 0.01)])
def test_normalization_does_not_enlarge_tiny_advantages(std, share):
    gradients = []
    for each in (1, std):
        collector, learner = make_collector(normalize_advantages=True, value_coefficient=0, entropy_coefficient=0)
        batch = next(learner.minibatches(collector.collect()[0]))
        batch.advantage[:] = each * np.resize([1, -1], batch.num_valid)
        learner.compute_gradient(batch)
        gradients.append(learner.gradient[: len(learner.parameters)])
    np.testing.assert_allclose(gradients[1], share * gradients[0], rtol=0, atol=1e-5 * np.abs(gradients[1]).max())


@pytest.mark.parametrize(("num_ranks", "log_ratio"), [(2, 0.4), (4, 0.8), (64, 0.8)])
@pytest.mark.parametrize(("size", "is_normalized"), [(0.01, False), (100, False), (0.01, True), (100, True)])
def test_ranks_that_gossip_move_each_action_in_proportion_to_its_advantage(num_ranks, log_ratio, size, is_normalized):
    settings = {"num_epochs": 2, "clip_range": 0.2, "value_coefficient": 0, "entropy_coefficient": 0}

    def gradient_at(share):
        collector, learner = make_collector(num_ranks=num_ranks, normalize_advantages=is_normalized, **settings)
        batch = next(learner.minibatches(collector.collect()[0]))
        assert batch.valid.all()
        advantages = np.linspace(-1, 1, batch.num_valid)
        batch.advantage[:] = size * advantages
        batch.old_log_prob[:] -= share * log_ratio * advantages / advantages.std()
        learner.compute_gradient(batch)
        return learner.gradient[: len(learner.parameters)]

    short, right, far = map(gradient_at, (0.9, 1, 1.1))
    assert np.linalg.norm(right) < 1e-3 * np.linalg.norm(short)
    assert short @ far < 0


@pytest.mark.parametrize(
    ("num_ranks", "num_epochs", "progress", "factor"),
    [(1, 2, 0, 1), (4, 1, 0, 1), (4, 2, 0, 1.5), (4, 2, 1, 0.5), (2, 2, 1, 0.5**0.5), (64, 2, 0.25, 1.25)],
)
def test_ranks_that_gossip_scale_an_update_of_several_steps(num_ranks, num_epochs, progress, factor):
    _, learner = make_collector(num_ranks=num_ranks, num_epochs=num_epochs)
    parameters, moments = learner.parameters.copy(), learner.moments.copy()
    with learner.scaled_update(progress):
        learner.z += 1
    np.testing.assert_allclose(learner.parameters - parameters, factor, rtol=1e-5)
    np.testing.assert_allclose(learner.moments - moments, 1, rtol=1e-5)


@pytest.mark.parametrize(
    ("num_ranks", "separate", "spread"), [(1, "false", 1), (1, "true", 1), (4, "true", 2**0.5), (4, "false", 0.5)]
)
def test_ranks_widen_value_errors_of_a_separate_network_and_narrow_those_of_a_shared_one(num_ranks, separate, spread):
    collector, learner = make_collector(num_ranks=num_ranks, separate=separate, num_epochs=2)
    batch = next(learner.minibatches(collector.collect()[0]))
    errors = batch.target - learner.policy.forward(batch.activations)[1]
    assert errors.mean() == pytest.approx(batch.advantage.mean(), rel=1e-4)
    assert errors.std() == pytest.approx(spread * batch.advantage.std(), rel=1e-4)


@pytest.mark.parametrize("correlation", [0.0, 0.1, 0.5])
def test_gradient_ratio_of_ranks_is_that_of_their_mean(correlation):
    rng = np.random.default_rng(0)
    num_ranks, length = 4, 2000
    ratio = GradientRatio(num_ranks)
    measured = []
    for _ in range(300):
        true = np.sqrt(correlation) * rng.normal(size=length)
        # Each rank has two half-batch gradients, whose mean has variance 1.
        halves = true + np.sqrt(2 * (1 - correlation)) * rng.normal(size=(num_ranks, 2, length))
        own = halves.mean(axis=1)
        measured.append((np.square(own.mean(axis=0)).mean(), np.square(own).mean()))
        ratio.measure(torch.from_numpy(halves[0, 0]), torch.from_numpy(own[0]), max_norm=np.inf)
    expected = np.sqrt(np.divide(*np.mean(measured, axis=0)))
    assert ratio.value == pytest.approx(expected, rel=0.02)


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
    num_parameters = len(learnt[0]) - 4
    np.testing.assert_allclose(learnt[1][:num_parameters], learnt[0][:num_parameters], rtol=0, atol=1e-4)
