"""A tank with controllers, for `environment.controller`."""

import gymnasium as gym
import numpy as np
from gymnasium.spaces import Box, Dict, Tuple

LEVEL = Box(-np.inf, np.inf, (1,))
OBSERVATIONS = {"box": LEVEL, "dict": Dict(level=LEVEL, leak=LEVEL), "tuple": Tuple([LEVEL, LEVEL])}


class Tank(gym.Env):
    """Hold a leaking tank at the level that the info names, for 6 steps. The info also has the last inflow."""

    def __init__(self, observation="box", is_nested=False, max_inflow=8.0):
        self.observation_space, self.form, self.is_nested = OBSERVATIONS[observation], observation, is_nested
        inflow = Box(0, max_inflow, (1,))
        self.action_space = Dict(inflow=inflow, heat=Box(-1, 3, (2, 2), np.float64)) if is_nested else inflow

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.level, self.leak, self.steps = *self.np_random.uniform([3, 0], [5, 1]), 0
        return self.observe(), {"target": 6.0}

    def step(self, action):
        assert action in self.action_space
        inflow = float((action["inflow"] if self.is_nested else action)[0])
        self.level, self.steps = self.level + 0.1 * inflow - 0.3 * self.leak, self.steps + 1
        return self.observe(), -abs(self.level - 6), False, self.steps == 6, {"target": 6.0, "inflow": inflow}

    def observe(self):
        level, leak = np.float32([[self.level], [self.leak]])
        return {"box": level, "dict": {"level": level, "leak": leak}, "tuple": (level, leak)}[self.form]


class Pi:
    integral = 0.0

    def __call__(self, observation, info):
        level = observation["level"] if isinstance(observation, dict) else observation[0]
        error = info["target"] - np.ravel(level)[0]
        self.integral += error
        return error + 0.2 * self.integral


class NestedPi(Pi):
    def __call__(self, observation, info):
        return {"inflow": super().__call__(observation, info), "heat": [[-9, 0], [1, 9]]}


CALLS = []


def count(observation, info):
    CALLS.append(observation)
    return len(CALLS)


def far_too_much(observation, info):
    return 100


class RaisesInStep3:
    step = 0

    def __call__(self, observation, info):
        self.step += 1
        return self.fail() if self.step == 3 else 1

    def fail(self):
        raise RuntimeError("infeasible")


class NanInStep3(RaisesInStep3):
    def fail(self):
        return np.nan


def none_in_step_1(observation, info):
    return None


class RaisesAfterTheEnd:
    def __init__(self):
        self.plan = [1] * 6

    def __call__(self, observation, info):
        return self.plan.pop()


def trickle(observation, info):
    return 0.5


def constant(observation, info, inflows):
    assert isinstance(inflows, list)
    return sum(inflows)


class Constant:
    def __init__(self, inflows):
        self.inflows = inflows

    def __call__(self, observation, info):
        return constant(observation, info, self.inflows)


class Windup:
    """An integrator that clears itself in each episode. Its action stays at the limit, which hides its state."""

    def __call__(self, observation, info):
        self.integral = self.integral + info["target"] - observation[0] if "inflow" in info else 0
        return min(8, 8 + 10 * self.integral)


shared_windup = Windup()
