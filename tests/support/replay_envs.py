"""Environments for the tests of the replay learner."""

import os
import signal
import time

import gymnasium as gym
import numpy as np

POINTS = np.linspace(-1, 1, 20)


class Aim(gym.Env):
    """The best action is 4 + 2 x, for an observed x in [-1, 1]. Units of observation and reward can be changed."""

    observation_space, action_space = gym.spaces.Box(-np.inf, np.inf, (2,)), gym.spaces.Box(0, 8, (1,))

    def __init__(self, unit=1.0, zero=0.0, factor=1.0, constant=0.0, tally="", killed_at=0, sleep_s=0.0, fails_at=0):
        self.unit, self.zero, self.factor, self.constant = unit, zero, factor, constant
        self.tally, self.killed_at, self.sleep_s, self.fails_at = tally, killed_at, sleep_s, fails_at
        self.num_steps = 0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.observe(), {}

    def observe(self):
        self.x = self.np_random.uniform(-1, 1, 2)
        return np.float32(self.zero + self.unit * self.x)

    def step(self, action):
        is_spared = "SPARED" in os.environ  # A resume cannot change the arguments.
        time.sleep(0 if is_spared else self.sleep_s)
        self.num_steps += 1
        reward = self.constant - self.factor * abs(float(action[0]) - 4 - 2 * self.x[0])
        if self.fails_at and (growth := (self.num_steps - 1) % self.fails_at + 5 - self.fails_at) > 0:
            if growth == 4:
                raise FloatingPointError("the solver has diverged")
            reward -= 1000.0**growth
        if self.tally:
            if self.killed_at and os.path.getsize(self.tally) == self.killed_at and not is_spared:
                os.kill(os.getpid(), signal.SIGKILL)
            with open(self.tally, "a") as file:
                file.write(".")
        return self.observe(), reward, False, False, {}


class Privileged(Aim):
    observation_space = gym.spaces.Dict({key: gym.spaces.Box(-np.inf, np.inf, (1,)) for key in ("probe", "truth")})

    def observe(self):
        probe, truth = np.split(super().observe(), 2)
        return {"probe": probe, "truth": truth}


class Design(gym.Env):
    """Episodes of one step with a constant observation. The best action is `BEST`, near the bounds."""

    BEST = np.array([0.9, 0.1])
    observation_space, action_space = gym.spaces.Box(0, 9, (1,)), gym.spaces.Box(0, 1, (2,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return np.float32([3]), {}

    def step(self, action):
        return np.float32([3]), -float(np.square(action - self.BEST).sum()), True, False, {}


class Camera(Aim):
    observation_space = gym.spaces.Box(0, 255, (8, 8, 3), np.uint8)

    def observe(self):
        super().observe()
        return np.zeros((8, 8, 3), np.uint8)


class Wide(gym.ObservationWrapper):
    observation_space = gym.spaces.Box(-np.inf, np.inf, (1000,))

    def observation(self, observation):
        return observation.repeat(500)


def aim_job(**changes):
    """Return the settings of a small job; `kwargs` are the environment's, and other names have __ for the dot."""
    settings = {
        "environment.id": "support.replay_envs:Aim",
        "environment.kwargs": changes.pop("kwargs", {}),
        "environment.max_episode_steps": 5,
        "environment.num_envs": 2,
        "environment.own_process": False,
        "environment.vectorization": "sync",
        "network.hidden_sizes": [16],
        "learner.preset": "replay",
        "learner.gamma": 0.5,
        "learner.learning_rate": 0.01,
        "learner.learning_starts": 16,
        "learner.minibatch_size": 64,
        "learner.critic_width": 16,
        "total_env_steps": 40,
    }
    return settings | {name.replace("__", "."): value for name, value in changes.items()}


def greedy_actions(policy, unit=1.0, zero=0.0):
    """Return the actions of a loaded policy at `POINTS`."""
    return np.array([policy(np.float32(zero + unit * np.array([x, 0])))[0] for x in POINTS])


def aiming_error(policy):
    """Return the mean distance of a policy's actions from the best ones; about 1 before any learning."""
    return float(np.abs(greedy_actions(policy) - (4 + 2 * POINTS)).mean())
