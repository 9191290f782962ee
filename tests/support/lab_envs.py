"""Environments that wait, hang, or offer masks as other libraries expect them. This module imports no torch."""

import os
import subprocess
import sys
import time
from pathlib import Path

import gymnasium as gym
import numpy as np
from gymnasium.vector import SyncVectorEnv

from support.limits import DEADLOCK_S


class Walk(gym.Env):
    """Observe [step, job_env_steps, a random number of the episode], and end after 5 steps."""

    observation_space = gym.spaces.Box(-np.inf, np.inf, (3,), np.float32)
    action_space = gym.spaces.Discrete(3)
    job_env_steps = 0

    def __init__(self, wait_s=0.0, compute_s=0.0):
        self.wait_s, self.compute_s = wait_s, compute_s

    def observe(self):
        return np.array([self.t, self.job_env_steps, self.drawn], np.float32)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.t, self.drawn = 0, self.np_random.random()
        return self.observe(), {}

    def step(self, action):
        if self.wait_s:
            time.sleep(self.wait_s)
        end_s = time.process_time() + self.compute_s
        while time.process_time() < end_s:
            pass
        self.t += 1
        return self.observe(), 1.0, self.t == 5, False, {"has_torch": "torch" in sys.modules}


class Hangs(Walk):
    """Simulator 1 hangs in step 2 or in a reset after a whole episode, until the file `folder/hung` exists.

    Before that it starts two programs, an orphan and one in its own session, and writes their ids to the file.
    """

    def __init__(self, number, folder, where="step"):
        super().__init__()
        self.file, self.where, self.t = Path(folder) / "hung", where if number == 1 else "", 0

    def hang(self):
        if self.file.exists():
            return
        if "programs" in self.where:
            shell = f"sleep {DEADLOCK_S} >/dev/null & echo $!"
            orphan = subprocess.run(["sh", "-c", shell], stdout=subprocess.PIPE, text=True, check=True).stdout
            self.program = subprocess.Popen(["sleep", str(DEADLOCK_S)], start_new_session=True)
            self.file.write_text(f"{os.getpid()} {self.program.pid} {orphan}")
        self.file.touch()
        if "interpreter" in self.where:
            import ctypes

            ctypes.PyDLL(None).sleep(int(DEADLOCK_S))  # No other thread of Python runs meanwhile.
        time.sleep(DEADLOCK_S)

    def reset(self, **settings):
        if "reset" in self.where and (self.t == 5 or "first" in self.where):
            self.hang()
        return super().reset(**settings)

    def step(self, action):
        if "step" in self.where and self.t == 1:
            self.hang()
        return super().step(action)


class DrawsFromTorch(Walk):
    """Import torch only in a reset, and observe a number of its global generator."""

    def reset(self, **settings):
        import torch

        super().reset(**settings)
        self.drawn = float(torch.rand(1))
        return self.observe(), {}


class Unpicklable(Walk):
    """Return an observation that only numpy can read, and a generator in the info."""

    def step(self, action):
        observation, reward, terminated, truncated, _ = super().step(action)
        lazy = type("Lazy", (), {"__array__": lambda *_, **__: observation})()
        return lazy, np.float32(reward), np.bool_(terminated), truncated, {"won": 1, "handle": (each for each in ())}


class Level(gym.ObservationWrapper):
    """Observe the wrapper's own `job_env_steps` first."""

    job_env_steps = 0

    def observation(self, observation):
        return np.array([self.job_env_steps, *observation[1:]], np.float32)


class Guarded(Walk):
    """Allow only action t % 3, and earn 0 for any other."""

    def allowed(self):
        return np.arange(3) == self.t % 3

    def step(self, action):
        reward = float(self.allowed()[action])
        observation, _, *rest = super().step(action)
        return observation, reward, *rest


class MaskByMethod(Guarded):
    def action_masks(self):
        return self.allowed().tolist()


class MaskByKey(Guarded):
    observation_space = gym.spaces.Dict(observations=Walk.observation_space, action_mask=gym.spaces.Box(0, 1, (3,)))

    def observe(self):
        return {"observations": super().observe(), "action_mask": self.allowed().astype(np.float32)}


class Vector(SyncVectorEnv):
    """A vector of an environment of this module."""

    def __init__(self, num_envs, name, mode="NextStep"):
        super().__init__([globals()[name]] * num_envs, autoreset_mode=mode)


class VectorMaskByMethod(gym.vector.VectorWrapper):
    def action_masks(self):
        return np.stack([each.allowed() for each in self.unwrapped.envs])


class Cues(gym.Env):
    """Show one of four cues, which the simulator's number chooses. Naming it pays 1, but only a step later."""

    observation_space, action_space = gym.spaces.Discrete(5), gym.spaces.Discrete(4)

    def __init__(self, number):
        self.cue = number // 2 % 4

    def reset(self, *, seed=None, options=None):
        self.named = None
        return self.cue, {}

    def step(self, action):
        if self.named is None:
            self.named = action
            return 4, 0.0, False, False, {}
        return 4, float(self.named == self.cue), True, False, {}


class Timed(Walk):
    def step(self, action):
        return *super().step(action)[:4], {"time": self.t}


class Improving(gym.Env):
    """Pay the number of the episode, but nothing after episode `peak`. It hides the curriculum of `Walk`."""

    observation_space, action_space = Walk.observation_space, Walk.action_space

    def __init__(self, peak):
        self.walk, self.peak, self.number = Walk(), peak, 0

    def reset(self, **kwargs):
        return self.walk.reset(**kwargs)

    def step(self, action):
        observation, _, terminated, *rest = self.walk.step(action)
        self.number += terminated
        return observation, float(self.number * terminated * (self.number <= self.peak)), terminated, *rest
