"""Environments whose observations or actions are Dicts and Tuples."""

import os

import gymnasium as gym
import numpy as np
from gymnasium.spaces import Box, Dict, Discrete, MultiBinary, MultiDiscrete, Tuple


class Reach(gym.Env):
    """Observe an arm at -0.5 and a goal at 0.5. An odd `order`, or the variable REVERSED, reverses the keys."""

    action_space = Box(-1, 1, (1,))

    def __init__(self, order=0, goal="goal", size=1):
        parts = [("arm", Box(-1, 1, (1,))), (goal, Box(-1, 1, (size,)))]
        self.observation_space = Dict(parts[::-1] if order % 2 or "REVERSED" in os.environ else parts)
        self.shown = {"arm": np.float32([-0.5]), goal: np.full(size, 0.5, np.float32)}

    def reset(self, *, seed=None, options=None):
        self.steps = 0
        return self.shown, {}

    def step(self, action):
        self.steps += 1
        return self.shown, float(action[0]), self.steps == 3, False, {}


class Drive(gym.Env):
    """Choose the gear that is shown, and a throttle of 0.8. With a `mask`, the other gear and the lamp 5 raise."""

    observation_space = Discrete(2)

    def __init__(self, mask="", order=0):
        parts = [("throttle", Box(0, 1, (1,))), ("gear", Discrete(2)), ("cab", Tuple([Discrete(3, start=5)]))]
        self.action_space, self.mask, self.order = Dict(parts[::-1] if order % 2 else parts), mask, order

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return self._show()

    def _show(self):
        self.gear = int(self.np_random.integers(2))
        masks = {"gear": np.eye(2, dtype=np.int8)[self.gear], "cab": (np.int8([0, 1, 1]),)}
        if self.mask == "flat":
            masks = np.concatenate([np.ravel(masks[key]) for key in self.action_space if key in masks])
        return self.gear, {"action_mask": masks} if self.mask else {}

    def step(self, action):
        assert self.action_space.contains(action), action
        assert not self.mask or (action["gear"] == self.gear and action["cab"][0] != 5), action
        reward = float(action["gear"] == self.gear) - abs(float(action["throttle"][0]) - 0.8)
        self.steps += 1
        observation, info = self._show()
        return observation, reward, self.steps == 5, False, info


class Drives(gym.vector.SyncVectorEnv):
    def __init__(self, num_envs, **settings):
        super().__init__([lambda: Drive(**settings)] * num_envs)


class MaskInObservation(gym.Env):
    observation_space = Dict(action_mask=MultiBinary(3), x=Box(-1, 1, (1,)))
    action_space = Discrete(3)


SPACES = {
    "pixels": Box(0, 255, (4, 36, 36), np.uint8),
    "channels-last": Box(0, 255, (8, 9, 3), np.uint8),
    "bounded-image": Box(-np.arange(1, 217).reshape(8, 9, 3), 300, dtype=np.int16),
    "discrete": Discrete(4, start=-1),
    "parts": Dict(
        eye=Box(0, 255, (8, 9, 3), np.uint8),
        clock=Box(10**12, 10**12 + 50, (2,), np.int64),
        rest=Tuple([MultiDiscrete([[2, 3]], start=[[1, -2]]), MultiBinary(2), Box(-9, 9, (), np.float64), Discrete(2)]),
        switches=Box(0, 1, (2,), np.bool_),
    ),
}


class Samples(gym.Env):
    """Observe samples of one of `SPACES`."""

    action_space = Box(-np.inf, np.inf, (2,))

    def __init__(self, space):
        self.observation_space = SPACES[space]

    def reset(self, *, seed=None, options=None):
        return self.observation_space.sample(), {}
