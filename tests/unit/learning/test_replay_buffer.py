"""The replay buffer: targets of several steps, traces, its capacity, and blow-ups."""

import gymnasium as gym
import numpy as np
import pytest

from galampi.algorithms.replay.buffer import ReplayBuffer
from galampi.algorithms.replay.settings import ReplaySettings
from galampi.environments.spaces.action_encoding import Actuation
from galampi.learning.off_policy.buffer import ActionRange

USUAL = np.random.default_rng(0).uniform(-2, -1, 50).tolist()


def make_buffer(capacity=1000):
    action_range = ActionRange(Actuation(gym.spaces.Box(0, 8, (1,))))
    return ReplayBuffer(ReplaySettings(buffer_size=capacity, gamma=0.5), 1, action_range, np.random.default_rng(0))


def add(buffer, rewards, end="", simulator=0, first=0, growth=0):
    """Add steps whose observations count from `first`; `end` says how the last one ends."""
    numbers = np.arange(first, first + len(rewards), dtype=np.float32)[:, None]
    is_last = np.arange(len(rewards)) == len(rewards) - 1
    rows = {"observation": numbers, "next_observation": numbers + 1 + growth, "reward": np.float32(rewards)}
    rows |= {"simulator": np.full(len(rewards), simulator), "action": np.full((len(rewards), 1), 6.0)}
    buffer.add(rows | {name: is_last & (name == end) for name in ("terminated", "truncated", "failed")})


def drawn(buffer):
    """Return all different targets, as (first observation, last observation, rewards, discount)."""
    sample = buffer.sample(4000)
    columns = sample.observations[:, 0], sample.last_observations[:, 0], sample.rewards, sample.discounts
    return set(zip(*(column.tolist() for column in columns), strict=True))


@pytest.mark.parametrize(("end", "last_discounts"), [("terminated", (0, 0)), ("truncated", (0.25, 0.5))])
def test_targets_stay_within_an_episode_of_one_simulator(end, last_discounts):
    buffer = make_buffer()
    add(buffer, [1])
    add(buffer, [7], simulator=1, first=10)
    add(buffer, [2], end, first=1)
    add(buffer, [5], first=20)
    two_steps, one_step = last_discounts
    episode = {(0, 1, 1, 0.5), (0, 2, 1 + 0.5 * 2, two_steps), (1, 2, 2, one_step)}
    assert drawn(buffer) == episode | {(10, 11, 7, 0.5), (20, 21, 5, 0.5)}


def test_traces_are_running_means_that_restart_with_each_episode():
    buffer = make_buffer()
    add(buffer, [9], "truncated", first=10)
    add(buffer, [4, 8])
    sample = buffer.sample(100)
    first, second = (np.flatnonzero(sample.observations[:, 0] == k)[0] for k in (0, 1))
    assert not sample.traces[first].any() and sample.actions[first] == 0.5
    np.testing.assert_array_equal(sample.traces[second], np.outer([1, 1 / 4, 1 / 16, 1 / 2], [0.5, 4, 1]))
    assert sample.next_traces[second, 1, 1] == 1 + (8 - 1) / 4


@pytest.mark.parametrize("capacity", [1, 3, 1500])
def test_full_buffer_keeps_the_newest_transitions(capacity):
    buffer = make_buffer(capacity)
    add(buffer, [1], simulator=1, first=-5)
    add(buffer, [1] * 1600)
    add(buffer, [1], simulator=1, first=1600)
    assert len(buffer) == capacity
    for first, last, _, discount in drawn(buffer):
        assert 1600 - capacity < first and discount == 0.5 ** (last - first) and (last <= 1600 or first == 1600)


@pytest.mark.parametrize(("factor", "constant"), [(1, 0), (1e-6, 0), (10, 1000)])
def test_failed_step_and_the_blow_up_before_it_are_never_drawn(factor, constant):
    buffer = make_buffer()
    add(buffer, constant + factor * np.array([*USUAL, -20, -500, -1e5]))
    assert len(buffer) == 50  # Already before the failure.
    add(buffer, [0], "failed")
    add(buffer, [constant - factor], first=-1)
    assert len(buffer) == 51 and max(last for _, last, *_ in drawn(buffer)) == 50


def test_blow_up_of_the_observations_is_never_drawn():
    buffer = make_buffer()
    add(buffer, USUAL)
    add(buffer, [-1], first=50, growth=1e9)
    add(buffer, [0], "failed")
    assert len(buffer) == 50


@pytest.mark.parametrize(("rewards", "end"), [([], "failed"), ([-20, -1e5], "terminated"), ([-20, -1e5, -1], "")])
def test_steps_that_are_no_blow_up_stay(rewards, end):
    buffer = make_buffer()
    add(buffer, [*USUAL, *rewards, *[0] * (end == "failed")], end)
    assert len(buffer) == len({first for first, *_ in drawn(buffer)}) == 50 + len(rewards)


@pytest.mark.parametrize("has_failed", [False, True])
def test_time_limit_hides_a_failure_only_of_simulators_that_fail(has_failed):
    buffer = make_buffer()
    if has_failed:
        add(buffer, [0], "failed", simulator=1)
    add(buffer, [*USUAL, -20, -1e5], "truncated")
    assert len(buffer) == (50 if has_failed else 52)


@pytest.mark.parametrize("length", [1, 2, 5])
def test_value_at_a_time_limit_is_read_at_traces_on_which_the_critics_train(length):
    buffer = make_buffer()
    add(buffer, [4] * length, "truncated")
    sample = buffer.sample(1000)
    trained, read = ({tuple(row.round(9).flat) for row in each} for each in (sample.traces, sample.last_traces))
    assert len(trained) == length and read <= trained


def test_traces_at_a_time_limit_hold_the_last_step():
    buffer = make_buffer()
    add(buffer, [4, 8], "truncated")
    sample = buffer.sample(100)
    assert set(sample.last_traces[sample.last_observations[:, 0] == 2, 0, 1]) == {8}
