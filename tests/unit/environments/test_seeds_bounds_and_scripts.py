"""Seeds of spaces, bounds of observations, curricula, and environments defined in scripts."""

import subprocess
import sys

import gymnasium as gym
import numpy as np
import pytest
from gymnasium.spaces import Box, Dict, MultiBinary
from support.limits import DEADLOCK_S

from galampi.environments import make_simulators
from galampi.environments.backends.single_env import SerialSimulators
from galampi.environments.nan_check import InvalidResultError
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.job import EnvironmentSettings, parse_job

pytestmark = pytest.mark.timeout(DEADLOCK_S)


def make(environment_id, seed=3, num_threads=1, **settings):
    environment = EnvironmentSettings(id=environment_id, **{"num_envs": 3, **settings})
    return make_simulators(environment, seed=seed, num_threads=num_threads, life_ends_return="auto")


def history(simulators, num_steps=12):
    """Return the observations [T, B, ...] that result from always taking the first action."""
    first = simulators.reset()
    actions = simulators.actuation.examples(simulators.num_envs, None)
    observations = np.stack([first, *(simulators.step(actions).observations for _ in range(num_steps))])
    simulators.close()
    return observations


@pytest.mark.parametrize("wrappers", [(), ("support.envs:SampledNoise",)])
def test_seed_covers_spaces_of_environments_and_wrappers(wrappers):
    first, again, other = (history(make("support.envs:SampledSpaces", seed, wrappers=wrappers)) for seed in (3, 3, 4))
    np.testing.assert_array_equal(first, again)
    # Simulator i has seed + i, independently of the other simulators.
    np.testing.assert_array_equal(first[:, 1:], other[:, :2])
    assert len(np.unique(first[..., 1])) == first[..., 1].size


def test_vectorized_cartpole_matches_single_environments():
    environment = EnvironmentSettings(id="CartPole-v1", num_envs=5, max_episode_steps=30)
    vector = make("CartPole-v1", num_envs=5, max_episode_steps=30)
    assert vector.description["vector"] == "galampi CartPoles"
    single = SerialSimulators(environment, range(5), 0, 3)
    np.testing.assert_array_equal(vector.reset(), single.reset())
    rng, num_ends = np.random.default_rng(0), np.zeros(2, int)
    for _ in range(300):
        actions = rng.integers(0, 2, 5)
        ours, expected = vector.step(actions), single.step(actions)
        np.testing.assert_allclose(ours.observations, expected.observations, rtol=1e-5, atol=1e-6)
        for name in ("rewards", "terminated", "truncated"):
            np.testing.assert_array_equal(getattr(ours, name), getattr(expected, name))
        num_ends += ours.terminated.sum(), ours.truncated.sum()
    assert (num_ends > 5).all()


@pytest.mark.parametrize(
    ("space", "value", "message"),
    [
        (Box(0, 1, (40, 40, 1), np.float32), 255, r"holds 255\.0; its space says 0\.0 to 1\.0, and galampi scales"),
        (Box(0, 10, (8, 8, 3), np.uint8), 255, "holds 255; its space says 0 to 10"),
        (Box(0, 10, (3,), np.int64), 1000, "holds 1000; its space says 0 to 10"),
        (Box(-5, 5, (3,), np.int16), -300, "holds -300; its space says -5 to 5"),
        (Box(0, 1, (8, 8, 3), np.bool_), 255, "holds 255; its space says False to True"),
        (MultiBinary(4), 7, "holds 7; its space says 0 to 1"),
    ],
)
def test_observations_far_outside_scaling_bounds_are_refused(space, value, message):
    observation = np.full(
        space.shape, value, np.uint8 if value == 255 and space.dtype.kind in ("b", "u") else np.float32
    )
    if space.dtype.kind == "i":
        observation = observation.astype(np.int64)
    with pytest.raises(InvalidResultError, match=message):
        Encoding(space)(observation)
    with pytest.raises(InvalidResultError, match=f"'part' {message}"):
        Encoding(Dict(part=space, other=MultiBinary(2)))({"part": observation, "other": np.ones(2)})


def test_observations_slightly_outside_bounds_are_accepted():
    np.testing.assert_allclose(Encoding(Box(0, 10, (2,), np.int64))(np.array([-1, 12])), [-0.1, 1.2], rtol=1e-6)
    assert Encoding(Box(0, 1, (2,), np.float32))(np.array([-50, 300])).tolist() == [-50, 300]


@pytest.mark.parametrize("vectorization", ["sync", "async"])
def test_curriculum_receives_the_env_steps_of_the_job(vectorization):
    simulators = make("support.envs:Curriculum", num_threads=2, vectorization=vectorization)
    simulators.set_job_env_steps(500)
    assert simulators.reset()[:, 0].tolist() == [500] * 3
    simulators.set_job_env_steps(900)
    actions = np.zeros(3, np.int64)
    shown = [simulators.step(actions).observations[0, 0] for _ in range(6)]
    assert shown == [500] * 5 + [900]
    simulators.close()


def test_episode_numbers_include_the_unshaped_return():
    wrappers = ("gymnasium.wrappers:RecordEpisodeStatistics", "support.envs:Shaped")
    simulators = make("support.envs:Counter", wrappers=wrappers)
    simulators.reset()
    steps = [simulators.step(np.zeros(3, np.int64)) for _ in range(5)]
    assert sum(step.rewards[0] for step in steps) == pytest.approx(0.5)
    numbers = steps[-1].numbers[0]
    assert (numbers["episode.r"], numbers["episode.l"], numbers["level"]) == (5, 5, 5)


SCRIPT = """
import time, sys
import gymnasium as gym, numpy as np
from galampi.environments import make_simulators
from galampi.job import EnvironmentSettings
print("run")

class Mine(gym.Env):
    observation_space, action_space = gym.spaces.Box(-1, 1, (2,)), gym.spaces.Discrete(2)
    def reset(self, *, seed=None, options=None):
        return np.zeros(2, np.float32), {}
    def step(self, action):
        time.sleep(0.002)
        return np.ones(2, np.float32), 1.0, False, False, {}

class Half(gym.ObservationWrapper):
    def observation(self, observation):
        return observation / 2

LOCK = __import__("threading").Lock()
class Locked(Mine):
    def reset(self, *, seed=None, options=None, lock=LOCK):
        return super().reset()

gym.register("Mine-v0", entry_point=Mine)
gym.register("Locked-v0", entry_point=Locked)
for name, processes in (("Mine-v0", 2), ("__main__:Mine", 2), ("Locked-v0", 1)):
    environment = EnvironmentSettings(id=name, num_envs=2, wrappers=("__main__:Half",))
    simulators = make_simulators(environment, seed=1, num_threads=2, life_ends_return="auto")
    assert simulators.description["num_processes"] == processes, simulators.description
    simulators.reset()
    assert (simulators.step(np.zeros(2, np.int64)).observations == 0.5).all()
    simulators.close()
"""


@pytest.mark.more
@pytest.mark.parametrize("is_notebook", [False, True])
def test_workers_import_environments_of_scripts_and_notebooks(is_notebook, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, "-c", SCRIPT] if is_notebook else [sys.executable, str(tmp_path / "script.py")]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLOCK_S)
    assert done.returncode == 0, done.stderr
    # No worker runs the script again.
    assert done.stdout == "run\n"


def test_first_release_policies_keep_unscaled_actions():
    from pathlib import Path

    stored = Path(__file__).parents[1] / "job" / "stored_jobs"
    jobs = {path.stem: parse_job(f"version = 0\n{path.read_text()}", "job.h5") for path in stored.glob("*.toml")}
    scales = {name: job.environment.scale_actions for name, job in jobs.items()}
    assert scales == {"5b24084-cartpole": True, "faac0c5-pendulum": False}
    assert gym.spec("Pendulum-v1")
    for is_scaled, expected in ((True, 2.0), (False, 1.0)):
        simulators = make("Pendulum-v1", scale_actions=is_scaled)
        assert simulators.actuation(np.ones((3, 1), np.float32)).tolist() == [[expected]] * 3
