"""The normalisation of rewards keeps their order."""

import numpy as np
import pytest

import galampi
from galampi.learning.normalization.return_moments import ReturnMoments


def scaled(rewards):
    moments, rewards = ReturnMoments(*np.zeros((2, 3), np.float32), 0.99), np.float32(rewards)[:, None]
    always = np.ones(rewards.shape, bool)
    return moments.normalize(rewards, rewards != 0, ~always, always, 1.0).ravel()


@pytest.mark.parametrize("num_zeros", [0, 600, 10**6])
@pytest.mark.parametrize("rewards", [[0.7, 1], [-1, -0.7], [7e-9, 1e-8], [1000, 1000.3], [1, 2, 1e6, 1e7, 1e30]])
def test_scaled_rewards_keep_their_order_and_outliers_stay_small(rewards, num_zeros):
    result = scaled([*rewards, *[0] * num_zeros])[: len(rewards)]
    assert (np.diff(result) > 0).all() and np.abs(result).max() < 1000


def test_rare_rewards_keep_their_ratio():
    """Otherwise a policy would prefer a sure 0.45 to an even chance of 1."""
    low, high = scaled([0.45, 1, *[0] * 5000])[:2]
    assert low / high == pytest.approx(0.45)


@pytest.mark.more
@pytest.mark.parametrize(("length", "base", "num_env_steps"), [(250, 0.7, 80_000), (1, 100.0, 30_000)])
def test_better_of_two_large_rewards_is_learnt(tmp_path, length, base, num_env_steps):
    environment = {"id": "support.pitfall_envs:Exam", "kwargs": {"length": length, "base": base, "bonus": 0.3}}
    job = galampi.load_job(None, {"environment": environment, "total_env_steps": num_env_steps})
    out, _ = galampi.train(job, tmp_path / "run", quiet=True)
    assert galampi.load_policy(out, greedy=False)(np.ones((1000, 1), np.int8)).mean() > 0.85
