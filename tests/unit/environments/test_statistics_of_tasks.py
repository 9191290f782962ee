"""Wrappers that learn statistics are found in every task."""

from contextlib import closing

import gymnasium as gym
import pytest

import galampi
from galampi.environments import make_simulators


def pendulum(normalize):
    env = gym.make("Pendulum-v1")
    return gym.wrappers.NormalizeReward(env) if normalize else env


class Pendulums(gym.vector.SyncVectorEnv):
    def __init__(self, num_envs, normalize):
        super().__init__([lambda: pendulum(normalize)] * num_envs)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("pendulum", {"vectorization": "sync"}),
        pytest.param("pendulum", {"num_workers": 2}, marks=pytest.mark.more),
        ("Pendulums", {}),
    ],
)
def test_learning_wrapper_of_the_second_task_is_found(name, settings):
    tasks = [{"kwargs": {"normalize": each}} for each in (False, True)]
    job = galampi.load_job(
        None, {"environment": {"id": f"{__name__}:{name}", "num_envs": 2, "tasks": tasks} | settings}
    )
    with closing(make_simulators(job.environment, seed=0)) as simulators:
        assert simulators.find_learning_wrappers() == ["NormalizeReward"]
