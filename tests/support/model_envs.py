"""Plants for the tests of the model learner."""

import gymnasium as gym
import numpy as np


class Heater(gym.Env):
    """A temperature follows a valve with a lag, and should equal a target. Units can be changed."""

    observation_space = gym.spaces.Box(-np.inf, np.inf, (2,))

    def __init__(self, unit=1.0, zero=0.0, factor=1.0, constant=0.0, valve=1.0):
        self.unit, self.zero, self.factor, self.constant, self.valve = unit, zero, factor, constant, valve
        self.action_space = gym.spaces.Box(0, valve, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.x = self.np_random.uniform(0.3, 0.7, 2)
        return np.float32(self.zero + self.unit * self.x), {}

    def step(self, action):
        self.x[0] += 0.3 * (float(action[0]) / self.valve - self.x[0])
        reward = self.constant - self.factor * abs(self.x[0] - self.x[1])
        return np.float32(self.zero + self.unit * self.x), reward, False, False, {}


class Wanderer(Heater):
    """Its observations are a random walk, which nothing predicts."""

    def step(self, action):
        self.x += self.np_random.normal(size=2)
        return np.float32(self.x), 0.0, False, False, {}


class Cliff(Heater):
    """Heat pays, but the episode ends above a temperature of 0.8."""

    def step(self, action):
        observation = super().step(action)[0]
        return observation, self.x[0], bool(self.x[0] > 0.8), False, {}


def timid(observation, info, gain=0.3):
    """A P controller whose gain is far too low."""
    return np.array([0.5 + gain * (observation[1] - observation[0])])


def heater_job(**changes):
    """Return the settings of a small job; `kwargs` are the environment's, and other names have __ for the dot."""
    settings = {
        "environment.id": "support.model_envs:Heater",
        "environment.kwargs": changes.pop("kwargs", {}),
        "environment.max_episode_steps": 10,
        "environment.num_envs": 2,
        "environment.own_process": False,
        "environment.vectorization": "sync",
        "network.hidden_sizes": [16],
        "learner.preset": "model",
        "learner.gamma": 0.8,
        "learner.learning_rate": 0.01,
        "learner.learning_starts": 40,
        "learner.replay_ratio": 0.5,
        "learner.warm_up_steps": 20,
        "learner.horizon": 4,
        "learner.open_loop_length": 2,
        "total_env_steps": 500,
    }
    return settings | {name.replace("__", "."): value for name, value in changes.items()}


def mean_return(policy, plant=Heater, length=10, **kwargs):
    """Return the mean return of 20 episodes of a function of observation and info."""
    env, total = plant(**kwargs), 0.0
    for seed in range(20):
        getattr(policy, "reset", lambda: None)()
        observation, info = env.reset(seed=seed)
        for _ in range(length):
            observation, reward, has_ended, _, info = env.step(policy(observation, info or None))
            total += reward
            if has_ended:
                break
    return total / 20


class Compass(gym.Env):
    """The heading starts near the north, where its reading jumps from 360 to 0 degrees."""

    observation_space, action_space = gym.spaces.Box(0, 360, (1,)), gym.spaces.Box(-1, 1, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.heading = self.np_random.uniform(-10, 10) % 360
        return np.float32([self.heading]), {}

    def step(self, action):
        self.heading = (self.heading + 10 * float(action[0]) + self.np_random.uniform(-5, 5)) % 360
        return np.float32([self.heading]), np.cos(np.radians(self.heading)), False, False, {}
