"""Environments whose rewards, bounds, numbers or processes are easy to get wrong."""

import os
import time
from pathlib import Path

import gymnasium as gym
import numpy as np


class Exam(gym.Env):
    """Pays only in its last step, which it announces: `base`, and `bonus` more for action 1."""

    observation_space = gym.spaces.MultiBinary(1)
    action_space = gym.spaces.Discrete(2)

    def __init__(self, length, base, bonus):
        self.length, self.base, self.bonus = length, base, bonus

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.left = int(self.length * self.np_random.uniform(1, 1.3))
        return np.int8([self.left == 1]), {}

    def step(self, action):
        self.left -= 1
        return (
            np.int8([self.left == 1]),
            0.0 if self.left else self.base + self.bonus * action,
            not self.left,
            False,
            {},
        )


class Level(gym.Env):
    """Two steps, whose return is 8 minus the level. Level 99 hangs in its step `hangs_in`."""

    observation_space = action_space = gym.spaces.Discrete(2)

    def __init__(self, level, hangs_in=2):
        self.level, self.hangs_in = level, hangs_in

    def reset(self, *, seed=None, options=None):
        self.steps = 0
        return 0, {}

    def step(self, action):
        self.steps += 1
        if self.level == 99 and self.steps == self.hangs_in:
            time.sleep(3600)
        return 0, (8 - self.level) / 2, self.steps == 2, False, {"is_success": action == 1, "level": self.level}


class Pump(gym.Env):
    """One step, with an action in [0, `most`]."""

    observation_space = gym.spaces.Discrete(2)

    def __init__(self, most=10, has_mask=False):
        self.action_space = gym.spaces.Box(0, most, (1,), np.float32)
        self.info = {"action_mask": np.ones(3)} if has_mask else {}

    def reset(self, *, seed=None, options=None):
        return 0, self.info

    def step(self, action):
        return 0, 0.0, True, False, self.info


class Licensed(Level):
    """Holds a file until its `close`, which takes a while."""

    def __init__(self, folder, number):
        super().__init__(0)
        self.path = Path(folder, f"licence-{number}-{os.getpid()}")
        self.path.touch()

    def close(self):
        time.sleep(0.5)
        self.path.unlink()


class WithMPI(Level):
    """Starts MPI in its own process."""

    def __init__(self):
        from mpi4py import MPI

        super().__init__(MPI.COMM_WORLD.size)


class OldStyle(gym.vector.VectorEnv):
    """Resets within the last step of an episode, and shows that only by a key of its info."""

    single_observation_space = single_action_space = gym.spaces.Discrete(2)

    def __init__(self, num_envs, key, mode=None):
        self.num_envs, self.key, self.metadata = num_envs, key, {"autoreset_mode": mode} if mode else {}

    def reset(self, *, seed=None, options=None):
        return np.zeros(self.num_envs, int), {}

    def step(self, actions):
        ones = np.ones(self.num_envs, int)
        return 0 * ones, ones, ones == 0, ones == 1, {self.key: ones}


class Coins(gym.vector.SyncVectorEnv):
    """CartPoles that galampi must reset."""

    def __init__(self, num_envs):
        super().__init__([lambda: gym.make("CartPole-v1")] * num_envs, autoreset_mode="Disabled")
