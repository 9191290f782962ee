"""Custom environments and wrappers, valid and faulty."""

import multiprocessing
import subprocess
import sys
import time

import gymnasium as gym
import numpy as np

CALLS: list = []


class Counter(gym.Env):
    """Observe [number, step] and end after 5 steps; `fault` names an error in step 3 of the given episodes."""

    observation_space = gym.spaces.Box(-np.inf, np.inf, (2,), np.float32)
    action_space = gym.spaces.Discrete(3)

    def __init__(self, number=0, fault="", episodes=(1,), step_s=0.0):
        self.number, self.fault, self.episodes, self.step_s = number, fault, episodes, step_s
        self.episode = 0
        if fault == "no constructor":
            raise RuntimeError("the license\nserver is down")

    def _shown(self):
        return np.array([self.number, self.now], np.float32)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.episode, self.now = self.episode + 1, 0
        if self.fault == "reset raises":
            raise RuntimeError("no ground")
        return self._shown() if self.fault == "reset without info" else (self._shown(), {})

    def step(self, action):
        time.sleep(self.step_s)
        self.now += 1
        answer = [self._shown(), 1.0, self.now == 5, False, {"level": self.now, "name": "x", "won": True}]
        if self.now == 3 and self.episode in self.episodes:
            match self.fault:
                case "four values":
                    return self._shown(), 1.0, False, {}
                case "raises":
                    raise ZeroDivisionError("the simulator broke")
                case "exits":
                    raise SystemExit  # The client of W&B, in another test, replaces `sys.exit`.
                case "wrong shape":
                    answer[0] = np.zeros(3)
                case "no reward":
                    answer[1] = None
                case "no info":
                    answer[4] = None
                case "info for end":
                    answer[2] = {}
                case "ragged info":
                    answer[4] = {"path": [[1], [2, 3]], self.now: None, "big": np.zeros(3)}
        return tuple(answer)


class Masked(Counter):
    """Allow one action in each step; any other raises."""

    action_space = gym.spaces.MultiDiscrete([2, 3])

    def __init__(self, where="info"):
        super().__init__()
        self.where = where
        if where == "observation":
            part = gym.spaces.Box(-np.inf, np.inf, (2,), np.float32)
            self.observation_space = gym.spaces.Dict(allowed=gym.spaces.MultiBinary(5), shown=part)

    def _with_mask(self, answer):
        observation, *rest, info = answer
        self.allowed = (self.now % 2, self.now % 3)
        mask = tuple(np.eye(size, dtype=np.int8)[one] for size, one in zip((2, 3), self.allowed, strict=True))
        if self.where == "info":
            return observation, *rest, {**info, "action_mask": mask}
        return {"allowed": np.concatenate(mask), "shown": observation}, *rest, info

    def reset(self, **settings):
        return self._with_mask(super().reset(**settings))

    def step(self, action):
        assert tuple(action) == self.allowed, (action, self.allowed)
        return self._with_mask(super().step(action))


class Scaled(gym.ObservationWrapper):
    def __init__(self, env, by=2.0):
        super().__init__(env)
        self.by = by

    def observation(self, observation):
        return observation * np.float32(self.by)


class Negated(Scaled):
    def __init__(self, env):
        super().__init__(env, -1)


class NotAWrapper:
    pass


class FaultOnce(gym.Wrapper):
    """Keep the fault in simulator 1 only, and only once."""

    def __init__(self, env):
        super().__init__(env)
        if env.unwrapped.number != 1 or CALLS:
            env.unwrapped.fault = ""
        else:
            CALLS.append("fault")


class StartsProcesses(Counter):
    """Fork a process and start a program; end both by a signal in `close`."""

    def __init__(self):
        super().__init__()
        self.helpers = []
        self.helpers.append(multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,)))
        self.helpers[0].start()
        self.helpers.append(subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]))

    def close(self):
        for helper in self.helpers:
            helper.terminate()
        self.helpers[0].join()
        self.helpers[1].wait()


class SlowReset(Counter):
    """Reset slowly and step fast."""

    def reset(self, **settings):
        time.sleep(0.15)
        return super().reset(**settings)


class DrawsGlobally(Counter):
    def step(self, action):
        import random

        import torch  # Not at the top: each worker of a test would import it.

        random.random()
        np.random.random()
        torch.rand(1)
        return super().step(action)


class NanAfterEnd(gym.Env):
    """End later with each simulator number, and observe NaN after the end."""

    observation_space = gym.spaces.Box(-1, 1, (2,), np.float32)
    action_space = gym.spaces.Discrete(2)

    def __init__(self, number):
        self.length, self.now = 3 + 20 * number, 0

    def reset(self, *, seed=None, options=None):
        return np.zeros(2, np.float32), {}

    def step(self, action):
        self.now += 1
        shown = np.full(2, 0.0 if self.now <= self.length else np.nan, np.float32)
        return shown, 1.0, self.now == self.length, False, {}


class MaskedBox(Counter):
    observation_space = gym.spaces.Dict(allowed=gym.spaces.MultiBinary(3), x=gym.spaces.Box(-1, 1, (2,)))
    action_space = gym.spaces.Box(-1, 1, (2,))


class ManyActions(Counter):
    def __init__(self, size):
        super().__init__()
        self.action_space = gym.spaces.Discrete(2 + size)


class CloseRaises(gym.Wrapper):
    """Raise in `close`, as environments do that never opened their window."""

    def close(self):
        raise AttributeError("no viewer")


class WithoutInfo(gym.Wrapper):
    """Drop the info of the environment."""

    def reset(self, **settings):
        return self.env.reset(**settings)[0], {}

    def step(self, action):
        return *self.env.step(action)[:4], {}


class SampledSpaces(Counter):
    """Sample spaces in the constructor and in each step."""

    observation_space = gym.spaces.Box(-1, 1, (2,), np.float32)

    def __init__(self):
        super().__init__()
        self.goal = gym.spaces.Box(0, 1, (), np.float32).sample() + self.np_random.random()
        self.opponent_space = gym.spaces.Box(0, 1, (), np.float32)

    def _shown(self):
        return np.array([self.goal + self.action_space.sample(), self.opponent_space.sample()], np.float32)


class SampledNoise(gym.ObservationWrapper):
    """Add noise sampled from the wrapper's own space."""

    def __init__(self, env):
        super().__init__(env)
        self.observation_space = gym.spaces.Box(-5, 5, (2,), np.float32)

    def observation(self, observation):
        return observation + self.observation_space.sample()


class Curriculum(Counter):
    """Observe the job's env steps at the start of the episode."""

    job_env_steps = 0

    def reset(self, **settings):
        self.number = self.job_env_steps
        return super().reset(**settings)


class Grid(Counter):
    """Observe an image of bytes that holds only small codes."""

    def __init__(self, side=5):
        super().__init__()
        self.observation_space = gym.spaces.Box(0, 255, (side, side, 3), np.uint8)

    def _shown(self):
        return self.np_random.integers(6, size=self.observation_space.shape, dtype=np.uint8)


class Shaped(gym.RewardWrapper):
    def reward(self, reward):
        return reward / 10
