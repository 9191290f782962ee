"""Environments for tests of evaluations, the best policy and the goal."""

import os
import time
from pathlib import Path

import gymnasium as gym
import numpy as np


class Doors(gym.Env):
    """The first action must be the door that is shown: return 1 at once, or else 0 after `patience` steps."""

    observation_space = gym.spaces.Box(0, 1, (4,), np.float32)
    action_space = gym.spaces.Discrete(4)

    def __init__(self, patience=200):
        self.patience = patience

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.door, self.steps = int(self.np_random.integers(4)), 0
        return np.eye(4, dtype=np.float32)[self.door], {}

    def step(self, action):
        self.steps += 1
        is_right = self.steps == 1 and int(action) == self.door
        return np.zeros(4, np.float32), float(is_right), is_right or self.steps >= self.patience, False, {}


class Paid(gym.Env):
    """Pays `pay` in an episode of one step, or its own number. In an evaluation it may wait for a file, or crash."""

    observation_space = gym.spaces.Box(0, 1, (1,), np.float32)
    action_space = gym.spaces.Discrete(2)

    def __init__(self, pay=1.0, noise=0.0, gate="", crash=""):
        self.pay, self.noise, self.gate, self.crash = pay, noise, gate, crash
        self.job_env_steps = 0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return np.zeros(1, np.float32), {}

    def step(self, action):
        while self.gate and self.job_env_steps and not Path(self.gate).exists():
            time.sleep(0.01)
        if self.crash and self.job_env_steps and not Path(self.crash).exists():
            Path(self.crash).touch()
            os._exit(7)
        return np.zeros(1, np.float32), self.pay + self.noise * self.np_random.normal(), True, False, {}


class Weather(gym.Env):
    """An episode of one step pays its weather, plus `gain` for a correction upwards, plus noise.

    The noise changes with the last digit of the action, as in a turbulent flow. Without a gain, all policies are
    therefore equally good, but no two have the same returns. Each env step adds a line to the file `log`.
    """

    observation_space = gym.spaces.Box(-np.inf, np.inf, (1,), np.float32)
    action_space = gym.spaces.Box(-1, 1, (1,), np.float32)

    def __init__(self, gain=0.0, noise=1.0, log=""):
        self.gain, self.noise, self.log = gain, noise, log

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.weather = 100 * self.np_random.normal()
        return np.float32([self.weather / 100]), {}

    def step(self, action):
        if self.log:
            with open(self.log, "a") as file:
                print(self.weather, float(action[0]), file=file)
        chaos = np.random.default_rng([self.np_random.integers(1 << 32), *np.float32(action).view(np.uint32)])
        reward = self.weather + self.gain * (action[0] > 0) + self.noise * chaos.normal()
        return np.zeros(1, np.float32), reward, True, False, {}


class Calendar(Weather):
    """Takes the weather of the next day at each reset, whatever the seed."""

    day = 0

    def reset(self, **kwargs):
        self.day += 1
        self.weather = float(self.day)
        return np.float32([self.day / 100]), super(Weather, self).reset(**kwargs) or {}
