"""Plants that remember earlier episodes, and controllers that disturb them or give up."""

import itertools

import gymnasium as gym
import numpy as np


class Days(gym.Env):
    """Pays the number of its day in the last of three steps. Whatever the seed, a new day begins `at` some event."""

    observation_space, action_space = gym.spaces.Box(-np.inf, np.inf, (1,)), gym.spaces.Box(-1, 1, (1,))

    def __init__(self, at="reset", bad_day=None, number=0, needs_action=False):
        self.needs_action = needs_action
        self.at, self.bad_day, self.day = at, bad_day, int(at != "reset")

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time, self.day = 0, self.day + (self.at == "reset")
        if self.day == self.bad_day:
            raise OSError("no weather file")
        self.noise = self.np_random.uniform()
        return np.float32([self.noise + self.day * self.needs_action]), {"day": self.day}

    def step(self, action):
        if self.needs_action and not action:
            raise FloatingPointError("diverged")
        self.time += 1
        has_ended, day = self.time == 3, self.day
        self.day += has_ended and self.at == "end"
        return np.float32([0]), day * has_ended, has_ended, False, {"day": day, "noise": self.noise}


class ManyDays(gym.vector.SyncVectorEnv):
    def __init__(self, num_envs):
        super().__init__([Days] * num_envs)


class Tank(gym.Env):
    """Returns its own state array, and draws its inflow from numpy's global generator. The level should be 5."""

    observation_space, action_space = gym.spaces.Box(-np.inf, np.inf, (1,)), gym.spaces.Box(-1, 1, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time, self.level = 0, np.float32([self.np_random.uniform(4, 6)])
        return self.level, {"seed": seed}

    def step(self, action):
        self.time, inflow = self.time + 1, np.random.normal(0, 0.1)
        self.level = self.level + 0.3 * action + inflow
        info = {"inflow": inflow, "gauge": self.time if self.time % 2 else np.nan}
        return self.level, -abs(float(self.level[0]) - 5), self.time == 4, False, info


class Millimetres(gym.ObservationWrapper):
    def observation(self, observation):
        return 1000 * observation


class Cents(gym.RewardWrapper):
    def reward(self, reward):
        return 100 * reward


class Pi:
    integral = 0.0

    def __call__(self, observation, info):
        self.integral += 5 - observation[0]
        return 5 - observation[0] + 0.5 * self.integral


_pi = Pi()


def leaky_pi(observation, info):
    """Acts as `Pi`, but keeps its state in the module, draws random numbers, and overwrites its argument."""
    action = _pi(observation, info) + 0 * np.random.normal()
    observation -= 5
    return action


class Infeasible(Pi):
    """Has no solution in one episode of four: at once, or later by an exception, None or NaN."""

    def __call__(self, observation, info):
        self.seed = info.get("seed") or self.seed
        kind = self.seed % 16
        if kind == 0 or (kind == 4 and "inflow" in info):
            raise RuntimeError("infeasible")
        return {8: None, 12: np.nan}.get(kind if "inflow" in info else 1, super().__call__(observation, info))


def not_on_day_1(observation, info):
    return None if info["day"] == 1 else 0


def quitter(observation, info):
    """A player of `Race` who has no action for the second step."""
    return None if info["time"] == 1 else 0


_calls = itertools.count()


def warm_started(observation, info):
    """Its action depends a little on the calls before, as a solver's does that starts from its last solution."""
    return 5 - observation[0] + 1e-5 * (next(_calls) % 7)


def in_library(observation, info):
    """Keeps its state in an installed module, which gets no copies."""
    gym.num_calls = 1 if "seed" in info else gym.num_calls + 1
    return 0.1 * gym.num_calls
