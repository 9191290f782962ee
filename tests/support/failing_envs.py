"""Solvers that diverge, hold licences or are slow, and controllers for them."""

import multiprocessing
import os
import signal
import socket
import time
from pathlib import Path

import gymnasium as gym
import numpy as np


class Wake(gym.Env):
    """A step costs least at a jet of 0.7. The solver goes wrong, in the way `how`, above `max_jet` or in step `at`."""

    observation_space, action_space = gym.spaces.Box(-np.inf, np.inf, (1,)), gym.spaces.Box(0, 2, (1,))

    def __init__(self, how="raise", max_jet=2.0, at=0, bad_seeds=0):
        self.how, self.max_jet, self.at, self.bad_seeds, self.count = how, max_jet, at, bad_seeds, 0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.wind, self.is_bad = self.np_random.uniform(), self.bad_seeds and (seed or 1) % self.bad_seeds == 0
        if self.is_bad and self.how == "reset":
            raise FloatingPointError("no mesh")
        return np.array([self.wind]), {"mesh": {"cells": [1, 2]}}

    def step(self, action):
        self.count += 1
        drag, probes = 3 + self.wind + float(action[0] - 0.7) ** 2, np.array([self.wind])
        if not (action[0] > self.max_jet or self.count == self.at or self.is_bad):
            return probes, -drag, False, False, {"drag": drag, "count": self.count, "mesh": {"cells": [1, 2]}}
        print("Courant number is 1e+30")
        if self.how == "fork" and not os.fork():
            time.sleep(1200)
        if self.how in ("crash", "fork"):
            os._exit(7)
        return {
            "observation": (probes * np.nan, -drag, False, False, {}),
            "reward": (probes, -np.inf, True, False, {}),
            "truncated": (probes * np.nan, -drag, False, True, {}),
            "terminated": (probes * np.nan, -100.0, True, False, {}),
            "shape": (np.zeros(5), -drag, False, False, {}),
        }[self.how]


class Wakes(gym.vector.SyncVectorEnv):
    def __init__(self, num_envs, max_episode_steps, mode, **kwargs):
        def make():
            return gym.wrappers.TimeLimit(Wake(**kwargs), max_episode_steps)

        super().__init__([make] * num_envs, autoreset_mode=mode)


class BlowingUp(Wake):
    """From step 45 on, its numbers grow a thousandfold in each step."""

    def step(self, action):
        probes, reward, *rest = super().step(action)
        growth = 1e3 ** max(0, self.count - 44)
        return growth * probes, growth * reward, *rest


class Paid(Wake):
    """Adds a byte to `tally` for each step, and signals its process in step `stops_at` of simulator 0."""

    def __init__(self, tally, number=0, stops_at=0, step_s=(0,)):
        super().__init__()
        self.tally, self.stops_at, self.step_s = tally, 0 if number else stops_at, step_s[number % len(step_s)]

    def step(self, action):
        if self.count + 1 == self.stops_at:
            signal.raise_signal(signal.SIGUSR1)
        time.sleep(self.step_s)
        with open(self.tally, "a") as file:
            file.write(".")
        return super().step(action)


class Licensed(Wake):
    """Takes one of `num_seats` files in `desk`. After a failure, no seat is free for `lease_s`."""

    def __init__(self, desk, num_seats=1, lease_s=0, close_s=0, **kwargs):
        super().__init__(**kwargs)
        self.crash, self.close_s = Path(desk, "crash"), close_s
        if self.crash.exists() and time.time() < self.crash.stat().st_mtime + lease_s:
            raise RuntimeError("the licence is not back")
        self.seat = next(seat for k in range(num_seats) if not (seat := Path(desk, f"seat-{k}")).exists())
        self.seat.touch()

    def step(self, action):
        if self.count + 1 == self.at:
            self.crash.touch()
        return super().step(action)

    def close(self):
        time.sleep(self.close_s)
        self.seat.unlink()


class Listening(Wake):
    """Closes its connection first, so Linux blocks the port for a minute."""

    def __init__(self, port):
        super().__init__()
        with socket.socket() as listener:
            listener.bind(("127.0.0.1", port))
            listener.listen()
            with socket.create_connection(listener.getsockname()):
                listener.accept()[0].close()


class Littering(Wake):
    """Leaves a body in the world of its process, which the others then feel."""

    num_bodies = 0

    def __init__(self):
        super().__init__()
        Littering.num_bodies += 1

    def reset(self, **kwargs):
        observation, info = super().reset(**kwargs)
        self.wind += Littering.num_bodies
        return observation, info


class Spawning(Wake):
    def __init__(self):
        super().__init__()
        multiprocessing.set_start_method("spawn")


class Ramp:
    """Controller with a state: jets of 0.1, 0.2, ..."""

    jet = 0.0

    def __call__(self, observation, info):
        assert 0 < observation[0] < 1 and "cells" in info["mesh"]
        self.jet += 0.1
        return self.jet


def best(observation, info):
    return [0.7]


def full(observation, info):
    return 9


def two_jets(observation, info):
    return [0.1, 0.2]


def forgetful(observation, info):
    pass
