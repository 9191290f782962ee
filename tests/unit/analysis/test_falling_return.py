"""A return that clearly falls is named, and nothing else is."""

import gymnasium as gym
import numpy as np
import pytest

import galampi
from galampi.analysis.diagnosis import describe_fall
from galampi.training.output.final_summary import describe_outcome


def table(levels, seed=0, num_episodes=112, num_simulators=16):
    means = np.interp(np.linspace(0, len(levels) - 1, num_episodes), range(len(levels)), levels)
    return {"simulator": np.arange(num_episodes) % num_simulators, "return": np.random.default_rng(seed).normal(means)}


@pytest.mark.parametrize("constant", [0, 1e4])
@pytest.mark.parametrize(
    ("levels", "falls"), [([-4, -9], True), ([0, 20, 20, 0], True), ([0, 9], False), ([0, 0, 50, 50, 50, 40], False)]
)
def test_fall_from_the_start_or_from_a_peak(levels, falls, constant):
    assert bool(describe_fall([table(np.add(levels, constant))])) == falls


@pytest.mark.parametrize(("num_episodes", "num_simulators"), [(0, 1), (3, 1), (45, 1), (112, 16), (5000, 4)])
def test_noise_is_no_fall(num_episodes, num_simulators):
    assert not any(describe_fall([table([0, 0], seed, num_episodes, num_simulators)]) for seed in range(100))


@pytest.mark.parametrize("end", [300, 700, 1500, 4000])
def test_short_episodes_that_end_first_are_no_fall(end):
    lengths = np.random.default_rng(0).choice([10, 600], (256, 40))
    simulators, numbers = np.nonzero(lengths.cumsum(1) <= end)
    order = np.argsort(lengths.cumsum(1)[simulators, numbers])
    assert not describe_fall([{"simulator": simulators[order], "return": -1.0 * lengths[simulators, numbers][order]}])


class Wearing(gym.Env):
    observation_space = action_space = gym.spaces.Discrete(2)
    wear = 0

    def reset(self, *, seed=None, options=None):
        self.t = 0
        return 0, {}

    def step(self, action):
        self.wear, self.t = self.wear + 1, self.t + 1
        return 0, -self.wear, self.t == 6, False, {}


@pytest.mark.more
@pytest.mark.parametrize("limit", [0, 5])
def test_run_names_the_fall_and_a_time_limit_that_terminates(tmp_path, limit):
    environment = {"id": f"{__name__}:Wearing", "num_envs": 1, "own_process": False, "max_episode_steps": limit}
    job = galampi.load_job(None, {f"environment.{k}": v for k, v in environment.items()} | {"total_env_steps": 300})
    summary = describe_outcome(*galampi.train(job, tmp_path / "run", quiet=True))
    assert summary.count("the return has fallen from") == 1 and "does not learn" not in summary
    assert ("set environment.max_episode_steps = 5" in summary) == (not limit)
