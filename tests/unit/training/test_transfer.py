"""A run that starts from another's policy keeps its normalisation, unless an observation has another zero or unit."""

import gymnasium as gym
import numpy as np
import pytest

from galampi import load_job, train
from galampi.policies.stored_policy import find_policy

STATISTICS = slice(-9, -6)
"""Offset and moments of the observation in the parameters; those of the rewards follow."""


class WarmUp(gym.Env):
    """A plant that is cold in its first ten steps."""

    observation_space, action_space = gym.spaces.Box(-np.inf, np.inf, (1,)), gym.spaces.Box(-1, 1, (1,))

    def reset(self, *, seed=None, options=None):
        self.num_steps = 0
        return np.float32([0]), {}

    def step(self, action):
        self.num_steps += 1
        return np.float32([20 * (self.num_steps >= 10)]), -abs(float(action[0])), False, False, {}


def job(env_steps, **kwargs):
    environment = {"id": "support.long_run_envs:Gust", "num_envs": 8, "own_process": False, "kwargs": kwargs}
    return load_job(None, {"environment": environment, "learner.preset": "a2c", "total_env_steps": env_steps})


@pytest.fixture(scope="module")
def origin(tmp_path_factory):
    return train(job(5000), tmp_path_factory.mktemp("origin") / "run", quiet=True)[0]


def statistics(run):
    offsets, first, second = find_policy(run).z[STATISTICS]
    return offsets + first, np.sqrt(second - first**2)


@pytest.mark.more
@pytest.mark.parametrize(("offset", "unit"), [(2, 1), (100, 1), (0, 1e3), (0, 3e-3)])
def test_observations_with_another_zero_or_unit_are_normalised_anew(tmp_path, caplog, origin, offset, unit):
    out, _ = train(job(1000, offset=offset, unit=unit), tmp_path / "run", origin=origin, quiet=True)
    mean, std = statistics(out)
    # The wind is uniform in [0, 1].
    assert mean == pytest.approx(offset + unit / 2, abs=0.1 * unit)
    assert std == pytest.approx(unit / np.sqrt(12), rel=0.25)
    assert "observation[0]: far from the values" in caplog.text


@pytest.mark.more
@pytest.mark.parametrize("offset", [0, 0.5])
def test_statistics_count_the_updates_of_both_runs(tmp_path, caplog, origin, offset):
    train(job(500, offset=offset), tmp_path, origin=origin, quiet=True)
    train(job(1250, offset=offset), tmp_path, resume="yes", quiet=True)
    # The new run has a fifth of all env steps.
    assert statistics(tmp_path)[0] == pytest.approx(0.5 + offset / 5, abs=0.03)
    assert "far from the values" not in caplog.text


def test_start_of_an_episode_of_the_same_task_is_no_other_zero(tmp_path, caplog):
    environment = {"id": f"{__name__}:WarmUp", "num_envs": 1, "own_process": False}
    learner = {"preset": "a2c", "rollout_length": 5}
    first, second = (
        load_job(None, {"environment": environment, "learner": learner, "total_env_steps": n}) for n in (500, 5)
    )
    train(first, tmp_path / "first", quiet=True)
    train(second, tmp_path / "second", origin=tmp_path / "first", quiet=True)
    assert statistics(tmp_path / "second")[0] == pytest.approx(statistics(tmp_path / "first")[0], abs=0.5)
    assert "far from the values" not in caplog.text
