"""Easy tasks with numbers of unusual sizes, one with pictures, and a small network."""

import gymnasium as gym
import numpy as np
import torch
from gymnasium.envs.classic_control import CartPoleEnv


class Sign(gym.Env):
    """Tell the sign of a number, 10 times. Chance hits 5 times."""

    observation_space = gym.spaces.Box(-np.inf, np.inf, (2,), np.float32)
    action_space = gym.spaces.Discrete(2)

    def __init__(self, unit=1.0, reward=1.0):
        self.unit, self.reward = unit, reward

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.num_steps = 0
        return self.observe(), {}

    def observe(self):
        numbers = self.np_random.normal(size=2)
        self.answer = numbers[0] > 0
        return (numbers * self.unit).astype(np.float32)

    def step(self, action):
        self.num_steps += 1
        reward = self.reward * float(action == self.answer)
        return self.observe(), reward, self.num_steps == 10, False, {}


class BrighterHalf(Sign):
    """Tell which half of a noisy picture is brighter, 10 times."""

    observation_space = gym.spaces.Box(0, 255, (40, 40, 3), np.uint8)

    def observe(self):
        self.answer = self.np_random.integers(2)
        picture = self.np_random.integers(0, 100, (40, 40, 3), np.uint8)
        picture[:, 20 * self.answer : 20 * self.answer + 20] += 100
        return picture


class GlitchingPole(CartPoleEnv):
    """CartPole of 500 steps whose simulator 0 gives `size` once, as two observed numbers or as the reward."""

    observation_space = gym.spaces.Box(-np.inf, np.inf, (4,), np.float32)

    def __init__(self, number, at, size=1e6, in_reward=False):
        super().__init__()
        self.observation_space = GlitchingPole.observation_space
        self.left, self.size, self.in_reward = at if int(number) == 0 else -1, size, in_reward

    def reset(self, *, seed=None, options=None):
        self.num_steps = 0
        return super().reset(seed=seed, options=options)

    def step(self, action):
        observation, reward, terminated, _, info = super().step(action)
        self.left, self.num_steps = self.left - 1, self.num_steps + 1
        if self.left == 0 and self.in_reward:
            reward = self.size
        elif self.left == 0:
            observation[2:] = self.size
        return observation, reward, terminated, self.num_steps == 500, info


def network(encoding):
    return torch.nn.Sequential(torch.nn.Linear(encoding.shape[0], 8), torch.nn.Tanh())


class ShiftedRewards(gym.wrappers.TransformReward):
    def __init__(self, env, factor, constant):
        super().__init__(env, lambda reward: factor * (reward + constant))
