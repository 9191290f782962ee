"""Normalisation of observations and rewards."""

import gymnasium as gym
import numpy as np
import pytest
from support.learners import normalization_for, on_policy_learner, rewards_for

from galampi.algorithms.on_policy.learner import OnPolicyLearner
from galampi.environments import make_simulators
from galampi.errors import UserError
from galampi.job import parse_job
from galampi.learning.normalization.observation_moments import CLIP, Moments, Statistics
from galampi.learning.normalization.running import MAX_UPDATES
from galampi.learning.rollouts.collector import RolloutCollector

NUM_RANKS, NUM_UPDATES, NUM_ROWS = 3, 40, 16


def moments_of(num_columns: int) -> tuple[Moments, np.ndarray]:
    part = np.zeros(3 * num_columns, np.float32)
    return Moments(part, np.zeros_like(part)), part


def normalized(moments, rows):
    out = np.empty(rows.shape, np.float32)
    Statistics(moments.mean, moments.std).normalize(rows, out)
    return out


def test_averaged_moments_are_those_of_pooled_data() -> None:
    """Columns are far from 0 and ranks have different means, so a mean of variances would be off by half."""
    rng = np.random.default_rng(1)
    means = np.array([0.0, 1e5, -3.0]) + 2 * np.arange(NUM_RANKS)[:, None]
    ranks, parts = zip(*(moments_of(3) for _ in range(NUM_RANKS)), strict=True)
    rows = rng.normal(means[:, None, None], [1.0, 0.5, 0.01], (NUM_RANKS, NUM_UPDATES, NUM_ROWS, 3)).astype(np.float32)
    for moments, own in zip(ranks, rows, strict=True):
        # The offset is rank 0's.
        moments.set_offset(rows[0, 0])
        for t, of_update in enumerate(own, start=1):
            moments.accumulate(of_update[:5])
            moments.accumulate(of_update[5:])
            moments.write_gradient()
            moments.step(1 / t)
    pooled, part = moments_of(3)
    part[:] = np.mean(parts, axis=0)
    pooled.refresh()
    everything = rows.reshape(-1, 3).astype(np.float64)
    np.testing.assert_allclose(pooled.mean, everything.mean(axis=0), rtol=1e-6)
    np.testing.assert_allclose(pooled.std, everything.std(axis=0), rtol=1e-4)
    seen = normalized(pooled, everything.astype(np.float32))
    np.testing.assert_allclose(seen.mean(axis=0), 0, atol=0.02)
    np.testing.assert_allclose(seen.std(axis=0), 1, atol=1e-3)


def test_offset_preserves_small_variances_of_large_numbers() -> None:
    rows = np.random.default_rng(1).normal(1e5, 0.1, (1000, 1))
    with_offset, without = moments_of(1)[0], moments_of(1)[0]
    with_offset.set_offset(rows[:10])
    for moments in (with_offset, without):
        moments.accumulate(rows)
        moments.write_gradient()
        moments.step(1.0)
        moments.refresh()
    assert with_offset.std[0] == pytest.approx(rows.std(), rel=1e-3)
    assert abs(without.std[0] - rows.std()) > 0.05


def test_constant_observations_are_not_normalized() -> None:
    moments, _ = moments_of(2)
    np.testing.assert_array_equal(normalized(moments, np.array([[3.0, -4.0]])), [[3.0, -4.0]])
    moments.set_offset(np.array([[5.0, 5.0]]))
    for _ in range(2):
        moments.accumulate(np.array([[5.0, 4.0], [5.0, 6.0]]))
        moments.write_gradient()
        moments.step(0.5)
        moments.refresh()
    np.testing.assert_allclose(
        normalized(moments, np.array([[5.0, 6.0], [6.0, 1e9]])), [[0, 1.15], [1, CLIP]], atol=0.01
    )


def test_share_of_an_update_falls_to_a_minimum() -> None:
    normalization, part, _ = normalization_for(1, normalize_observations=True)
    assert not normalization.is_initialized
    normalization.initialize(np.zeros((1, 1)))

    def step_towards(mean):
        normalization.accumulate(np.full((1, 1), mean))
        normalization.write_gradient()
        normalization.step(1.0)

    step_towards(1)
    step_towards(2)
    assert part[2] == 1.5
    # A rollout counts once, however many optimizer steps it has.
    normalization.step(1.0)
    assert (part[0], part[2]) == (3, 1.5)
    part[0] = MAX_UPDATES
    step_towards(2.5)
    assert (part[0], part[2]) == (MAX_UPDATES, pytest.approx(1.5 + 1 / MAX_UPDATES))


class Ramp(gym.Env):
    """An environment of 20 steps with rewards of size 1000; it observes a large growing number and a bit."""

    observation_space = gym.spaces.Dict(
        number=gym.spaces.Box(-np.inf, np.inf, (2,), np.float64), bit=gym.spaces.MultiBinary(1)
    )
    action_space = gym.spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.now = 0
        return self.seen(), {}

    def step(self, action):
        self.now += 1
        return self.seen(), 1000.0 * float(self.np_random.normal()), self.now == 20, False, {}

    def seen(self):
        return {"number": np.array([1e4 + self.now, self.np_random.normal()]), "bit": np.array([self.now % 2], np.int8)}


@pytest.fixture
def ramp():
    """Register Ramp as Ramp-v0."""
    gym.register("Ramp-v0", entry_point=Ramp)
    yield "Ramp-v0"
    del gym.registry["Ramp-v0"]


def make_collector(environment_id, **settings) -> tuple[RolloutCollector, OnPolicyLearner]:
    given = {key.replace("__", "."): str(value) for key, value in settings.items()}
    job = parse_job(
        "",
        "test",
        {"environment.id": environment_id, "environment.num_envs": "8", "learner.normalize_returns": "false", **given},
    )
    simulators = make_simulators(job.environment, seed=5, num_threads=1, life_ends_return=False)
    spaces = simulators.single_observation_space, simulators.single_action_space
    learner = on_policy_learner(
        job, *spaces, total_simulators=8, seed=1, action_seed=1, device="cpu", precision="float32"
    )
    return RolloutCollector(job, simulators, learner.policy), learner


def updates(collector, learner, num_updates):
    """Run `num_updates` updates and return the network's inputs and the learner's rewards."""
    seen, rewards = [], []
    for _ in range(num_updates):
        rollout, _ = collector.collect()
        seen.append(np.asarray(rollout.activations[0][:-1]).copy())
        rewards.append(rewards_for(learner, rollout))
        learner.compute_gradient(next(learner.minibatches(rollout)))
        learner.apply_gradient(1e-3)
        learner.refresh()
    return np.stack(seen), np.stack(rewards)


def test_normalized_observations_have_unit_variance(ramp) -> None:
    collector, learner = make_collector(
        ramp, learner__normalize_observations="true", learner__normalize_returns="true", learner__rollout_length=10
    )
    seen, rewards = updates(collector, learner, 100)
    numbers, bits = seen[..., :2], seen[..., 2]
    assert set(np.unique(bits)) == {0, 1}
    np.testing.assert_allclose(numbers[50:].mean(axis=(0, 1, 2)), 0, atol=0.05)
    np.testing.assert_allclose(numbers[50:].std(axis=(0, 1, 2)), 1, atol=0.05)
    # The running return of independent rewards varies more than they do, by 1 / (1 - gamma^2) in the long run.
    assert 0.2 < rewards[50:].std() < 0.6
    assert np.abs(rewards).max() <= CLIP


@pytest.mark.parametrize(
    ("side", "settings", "is_normalized"),
    [
        (5, {}, True),
        (5, {"network__kind": "mlp"}, True),
        (5, {"learner__normalize_small_images": "false"}, False),
        (36, {"learner__center_images": "false"}, False),
    ],
)
def test_small_images_of_bytes_are_normalized(side, settings, is_normalized) -> None:
    collector, learner = make_collector(
        "support.envs:Grid",
        environment__kwargs=f"{{side = {side}}}",
        learner__normalize_observations="auto",
        **settings,
    )
    seen = updates(collector, learner, 10)[0][5:]
    # The codes 0 to 5 have a mean of 2.5 and a standard deviation of 1.71.
    assert (seen.mean(), seen.std()) == pytest.approx((0, 1) if is_normalized else (2.5, 1.71), abs=0.05)


def test_running_return_matches_vec_normalize(ramp) -> None:
    """R <- gamma R + r, reset to 0 at an episode's end. Rewards are divided by R's deviation over all rows so far."""
    collector, learner = make_collector(
        ramp, learner__normalize_returns="true", learner__center_rewards="false", learner__gamma=0.9
    )
    running, moments = np.zeros(8), []
    for _ in range(30):
        raw = collector.collect()[0]
        scaled = rewards_for(learner, raw)
        of_rollout = []
        for rewards, ends, valid in zip(raw.rewards, raw.terminated | raw.truncated, raw.valid, strict=True):
            running = 0.9 * running + rewards
            of_rollout.append(running[valid])
            running = np.where(ends, 0, running)
        # All rollouts have equal weight, regardless of their number of valid rows.
        values = np.concatenate(of_rollout)
        moments.append((values.mean(), np.square(values).mean()))
        mean, square = np.mean(moments, axis=0)
        deviation = np.sqrt(square - mean**2)
        np.testing.assert_allclose(scaled, np.clip(raw.rewards / deviation, -10, 10), rtol=1e-3, atol=1e-6)
        learner.policy.normalization.write_gradient()
        learner.policy.normalization.step(1.0)
        learner.refresh()


def test_parameter_vector_has_no_moments_without_normalization(ramp) -> None:
    without, normalizing = (
        make_collector(ramp, **each)[1] for each in ({}, {"learner__normalize_observations": "true"})
    )
    assert without.z.size == without.parameters.size
    np.testing.assert_array_equal(without.z, normalizing.parameters)
    moments = normalizing.z[normalizing.parameters.size :]
    assert moments.size == 1 + 3 * 2
    # Two observations of 0 to 1, and one near 10,000.
    assert moments[1] == 1e4


def test_moments_continue_after_loading_a_state(ramp) -> None:
    settings = {"learner__normalize_observations": "true", "learner__normalize_returns": "true"}
    collector, learner = make_collector(ramp, **settings)
    updates(collector, learner, 20)
    other = make_collector(ramp, **settings)[1]
    other.load_state(learner.state())
    learner.policy.normalization.refresh()
    np.testing.assert_array_equal(other.policy.normalization.statistics, learner.policy.normalization.statistics)
    assert other.policy.normalization.is_initialized


@pytest.mark.parametrize("environment_id", ["ALE/Pong-v5", "FrozenLake-v1"])
def test_normalize_observations_needs_vectors(environment_id) -> None:
    with pytest.raises(UserError, match=r"^learner.normalize_observations does nothing: observations of "):
        make_collector(environment_id, learner__normalize_observations="true")
