"""Environments whose returns are known for each task."""

from pathlib import Path

import gymnasium as gym
import numpy as np
from gymnasium.vector import AutoresetMode, SyncVectorEnv


class Site(gym.Env):
    """An episode has `length` steps. Its return is `pay`, plus `bonus` if its last action is `wanted`."""

    observation_space = gym.spaces.Box(-1, 1, (1,))

    def __init__(self, pay, length=2, wanted=0, bonus=0, num_actions=2, folder="", key=""):
        self.pay, self.length, self.wanted, self.bonus = pay, length, wanted, bonus
        self.action_space = gym.spaces.Discrete(num_actions)
        if folder:
            Path(folder, f"{pay}.txt").touch()

    def reset(self, *, seed=None, options=None):
        self.steps = 0
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.steps += 1
        is_over = self.steps == self.length
        reward = is_over * (self.pay + self.bonus * (action == self.wanted))
        return np.zeros(1, np.float32), float(reward), bool(is_over), False, {"task": 7}


class Periodic(Site):
    def __init__(self, pay):
        super().__init__(pay % 4)


class Sites(SyncVectorEnv):
    def __init__(self, num_envs, **kwargs):
        super().__init__([lambda: Site(**kwargs)] * num_envs, autoreset_mode=AutoresetMode.SAME_STEP)


class Endless(Site):
    """Only the first `num_episodes` episodes end."""

    def __init__(self, pay, num_episodes):
        super().__init__(pay)
        self.num_left = num_episodes

    def step(self, action):
        self.length = 2 if self.num_left else -1
        result = super().step(action)
        self.num_left -= result[2]
        return result
