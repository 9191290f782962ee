"""Environments for tests of long runs: failing resets and episodes, a curriculum, and probes of other units."""

import os
import time

import gymnasium as gym
import numpy as np


class Gust(gym.Env):
    """One step costs the wind in [0, 1]. It fails above `max_wind`, and the reset in the way `how` below `min_wind`."""

    observation_space, action_space = gym.spaces.Box(-np.inf, np.inf, (1,)), gym.spaces.Box(-1, 1, (1,))

    def __init__(self, min_wind=0.0, max_wind=1.0, how="raise", offset=0.0, unit=1.0):
        self.min_wind, self.max_wind, self.how, self.offset, self.unit = min_wind, max_wind, how, offset, unit
        if how == "constructor":
            self.reset()

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.wind = self.np_random.random()
        if self.wind < self.min_wind:
            if self.how == "crash":
                os._exit(7)
            if self.how == "nan":
                return np.float32([np.nan]), {}
            raise RuntimeError("no initial state")
        return self.probe(), {}

    def step(self, action):
        if self.wind > self.max_wind:
            raise FloatingPointError("diverged")
        return self.probe(), -self.wind, True, False, {}

    def probe(self):
        return np.float32([self.offset + self.unit * self.wind])


class Gusts(gym.vector.SyncVectorEnv):
    def __init__(self, num_envs, **kwargs):
        super().__init__([lambda: Gust(**kwargs)] * num_envs)


class Harder(gym.Wrapper):
    """A curriculum: the cost grows with the env steps of the job."""

    job_env_steps = 0

    def step(self, action):
        observation, reward, *rest = super().step(action)
        return observation, reward - self.job_env_steps / 50, *rest


class Bolder(Gust):
    """After 400 steps in a process, episodes of strong winds fail: those that finish then cost less."""

    num_steps = 0

    def step(self, action):
        type(self).num_steps += 1
        self.max_wind = 1.0 if self.num_steps < 400 else 0.6
        return super().step(action)


class Still(Gust):
    """Any action but 0 costs. The second of an episode's two steps waits until the file `gate` exists."""

    def __init__(self, gate="/"):
        super().__init__()
        self.gate = gate

    def reset(self, **kwargs):
        self.num_steps = 0
        return super().reset(**kwargs)

    def step(self, action):
        self.num_steps += 1
        while self.num_steps == 2 and not os.path.exists(self.gate):
            time.sleep(0.01)
        return self.probe(), -abs(float(action[0])), self.num_steps == 2, False, {}


class Derived(gym.wrappers.NormalizeObservation):
    pass


class Frozen(Derived):
    def __init__(self, env):
        super().__init__(env)
        self.update_running_mean = False


class FixedNormalizer(gym.Wrapper):
    def __init__(self, env):
        super().__init__(env)
        self.mean, self.std, self.count = 0.0, 1.0, 0


class OwnNormalizer(FixedNormalizer):
    def step(self, action):
        observation, *rest = super().step(action)
        self.mean += (observation - self.mean) / 10
        return observation - self.mean, *rest


class Standardize(gym.ObservationWrapper):
    """Keeps its running mean under a name that says nothing."""

    key = "m"

    def __init__(self, env):
        super().__init__(env)
        vars(self)[self.key] = 0.0

    def observation(self, observation):
        vars(self)[self.key] = running = 0.9 * vars(self)[self.key] + 0.1 * observation
        return observation - running


class Center(Standardize):
    key = "obs_avg"


class EpisodeNormalizer(OwnNormalizer):
    def reset(self, **kwargs):
        self.mean = 0.0
        return super().reset(**kwargs)


class VecNormalize:
    """Keeps its statistics as Stable-Baselines3 does for a Dict, and is no wrapper of gymnasium."""

    def __init__(self, venv):
        self.venv, self.obs_rms = venv, {"probe": gym.wrappers.utils.RunningMeanStd(shape=(1,))}

    def reset(self, **kwargs):
        return self.venv.reset(**kwargs)

    def step(self, action):
        result = self.venv.step(action)
        self.obs_rms["probe"].update(result[0][None])
        return result


class Adapter(Gust):
    def __init__(self, env):
        self.venv = VecNormalize(env)
        self.reset, self.step = self.venv.reset, self.venv.step


class NormalizedGusts(gym.vector.SyncVectorEnv):
    def __init__(self, num_envs):
        super().__init__([normalized_gust] * num_envs)


class Remote(gym.vector.AsyncVectorEnv):
    def __init__(self, num_envs):
        super().__init__([normalized_gust] * num_envs, context="spawn")


class Mesh(Gust):
    observation_space = gym.spaces.Box(0, 1, (2048,))

    def probe(self):
        return np.zeros(2048, np.float32)


def normalized_gust():
    return gym.wrappers.NormalizeReward(Gust())


def idle(observation, info):
    return [0.0]
