"""Two tasks that a policy cannot tell apart, with the best actions 0.5 and -0.5."""

import time

import gymnasium as gym
import numpy as np

from galampi import load_job
from galampi.algorithms.build import make_learner
from galampi.job.learner_settings import Problem


class Site(gym.Env):
    observation_space, action_space = gym.spaces.Box(-1, 1, (1,)), gym.spaces.Box(-1, 1, (1,))

    def __init__(self, target, sleep_s=0.0, size=1.0):
        self.target, self.sleep_s, self.size = target, sleep_s, size

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.np_random.uniform(-1, 1, 1).astype(np.float32), {}

    def step(self, action):
        time.sleep(self.sleep_s)
        return self.reset()[0], -self.size * float(action[0] - self.target) ** 2, False, False, {}


def site_job(second=None, **changes):
    """Return a small job; `second` are arguments of the second task, and other names have __ for the dot."""
    settings = {
        "environment.id": "support.sites:Site",
        "environment.tasks": [
            {"name": "up", "kwargs": {"target": 0.5}},
            {"name": "down", "kwargs": {"target": -0.5, **(second or {})}},
        ],
        "environment.task_placement": "by-rank",
        "environment.num_envs": 4,
        "environment.own_process": False,
        "environment.vectorization": "sync",
        "environment.max_episode_steps": 20,
        "learner.preset": "a2c",
        "network.hidden_sizes": [8],
    }
    return load_job(None, settings | {key.replace("__", "."): value for key, value in changes.items()})


def site_learner(**changes):
    job = site_job(**changes)
    job = job.learner.resolve(job, Problem(8, observation_size=1, action_size=1, is_continuous=True))
    return make_learner(job, (Site.observation_space, Site.action_space), num_ranks=2)
