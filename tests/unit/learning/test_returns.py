"""Returns and advantages against arrays computed by hand."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from galampi.algorithms.on_policy.advantages import estimate_advantages
from galampi.job import Job
from galampi.learning.rollouts.rollout import Rollout


def gae(rewards, values, terminated, truncated, gamma, lambda_, **fields):
    fields.setdefault("valid", np.ones_like(terminated))
    rollout = Rollout(None, [], None, rewards, values, terminated, truncated, **fields)
    job = Job(learner={"gamma": gamma, "gae_lambda": lambda_, "clip_rewards": False})
    return estimate_advantages(
        job.learner, rewards, values[:-1], rollout.next_values, terminated, truncated, rollout.valid
    )[0]


def column(*numbers, dtype=np.float32):
    return np.array(numbers, dtype)[:, None]


NEVER = column(False, False, False, dtype=bool)
REWARDS = column(1, 2, 4)
VALUES = column(10, 20, 40, 80)


def at(step):
    ends = NEVER.copy()
    ends[step] = True
    return ends


def returns(rewards, values, terminated, truncated, gamma=0.5):
    """Return the n-step returns, which are the advantages for lambda = 1 plus the values."""
    return gae(rewards, values, terminated, truncated, gamma, 1.0) + values[:-1]


def test_returns_bootstrap_at_the_end_of_the_rollout():
    # 4 + 80/2 = 44;  2 + 44/2 = 24;  1 + 24/2 = 13
    np.testing.assert_array_equal(returns(REWARDS, VALUES, NEVER, NEVER), column(13, 24, 44))


def test_termination_ends_the_return():
    # 2 + 0 = 2;  1 + 2/2 = 2
    np.testing.assert_array_equal(returns(REWARDS, VALUES, at(1), NEVER), column(2, 2, 44))


def test_truncation_continues_with_the_value_of_the_last_observation():
    # 2 + 40/2 = 22, not 2 + 44/2;  1 + 22/2 = 12
    np.testing.assert_array_equal(returns(REWARDS, VALUES, NEVER, at(1)), column(12, 22, 44))


def test_reset_in_the_same_step_continues_with_the_value_of_the_last_observation():
    # 2 + 8/2 = 6;  1 + 6/2 = 4
    advantages = gae(REWARDS, VALUES, NEVER, at(1), 0.5, 1.0, last_values={1: 8.0})
    np.testing.assert_array_equal(advantages + VALUES[:-1], column(4, 6, 44))


def test_return_does_not_pass_a_row_that_is_not_valid():
    advantages = gae(REWARDS, VALUES, NEVER, NEVER, 0.5, 1.0, valid=~at(2))
    np.testing.assert_array_equal((advantages + VALUES[:-1])[:2], column(12, 22))


def test_termination_precedes_truncation():
    np.testing.assert_array_equal(returns(REWARDS, VALUES, at(1), at(1)), column(2, 2, 44))


def test_ends_in_the_last_row():
    np.testing.assert_array_equal(returns(REWARDS, VALUES, at(2), NEVER)[-1], [4])
    np.testing.assert_array_equal(returns(REWARDS, VALUES, NEVER, at(2))[-1], [44])


def test_gae_by_hand():
    # deltas: 1 + 10 - 10 = 1;  2 + 20 - 20 = 2;  4 + 40 - 40 = 4;  decay 1/4
    np.testing.assert_array_equal(gae(REWARDS, VALUES, NEVER, NEVER, 0.5, 0.5), column(1.75, 3, 4))


def test_gae_with_termination_and_truncation():
    # terminated: delta_1 = 2 - 20 = -18;  1 - 18/4 = -3.5
    np.testing.assert_array_equal(gae(REWARDS, VALUES, at(1), NEVER, 0.5, 0.5), column(-3.5, -18, 4))
    # truncated: delta_1 = 2 as without the truncation, but delta_2 is not added
    np.testing.assert_array_equal(gae(REWARDS, VALUES, NEVER, at(1), 0.5, 0.5), column(1.5, 2, 4))


@pytest.mark.parametrize("gamma", [0.0, 0.9, 1.0])
@given(ends=hnp.arrays(np.int8, (6, 3), elements=st.integers(0, 3)), seed=st.integers(0, 99))
def test_gae_with_lambda_1_is_the_n_step_advantage(gamma, ends, seed):
    rng = np.random.default_rng(seed)
    rewards, values = rng.normal(size=(6, 3)).astype(np.float32), rng.normal(size=(7, 3)).astype(np.float32)
    terminated, truncated = (ends & 1).astype(bool), (ends & 2).astype(bool)
    expected = np.zeros_like(rewards)
    following = values[-1]
    for t in reversed(range(6)):
        following = np.where(truncated[t], values[t + 1], following)
        expected[t] = following = rewards[t] + gamma * np.where(terminated[t], 0, following)
    # Each sum has up to seven terms. Each term is rounded a few times, relative to the largest possible value.
    most = np.abs(rewards).sum(axis=0).max() + 2 * np.abs(values).max()
    found = returns(rewards, values, terminated, truncated, gamma)
    np.testing.assert_allclose(found, expected, rtol=0, atol=20 * np.spacing(most))


def test_simulators_are_independent():
    both = [np.concatenate(pair, axis=1) for pair in ((REWARDS, -REWARDS), (VALUES, VALUES), (at(1), NEVER))]
    joined = returns(both[0], both[1], both[2], np.zeros_like(both[2]))
    np.testing.assert_array_equal(joined[:, :1], returns(REWARDS, VALUES, at(1), NEVER))
    np.testing.assert_array_equal(joined[:, 1:], returns(-REWARDS, VALUES, NEVER, NEVER))
