"""Pendulum whose steps take a random time, as those of a numerical solver do."""

import time
from typing import Any

import gymnasium as gym
import numpy as np
from gymnasium.envs.classic_control import PendulumEnv

MEAN_S, SIGMA = 0.05, 1.0


class SleepingPendulum(PendulumEnv):
    """Sleeps a lognormal time in each step, and so needs no core meanwhile."""

    def __init__(self) -> None:
        super().__init__()
        self._clock = np.random.default_rng()

    def step(self, u: Any) -> Any:
        """Sleep, then step."""
        time.sleep(self._clock.lognormal(np.log(MEAN_S) - SIGMA**2 / 2, SIGMA))
        return super().step(u)  # type: ignore[no-untyped-call]


gym.register("UnevenPendulum-v0", f"{__name__}:SleepingPendulum", max_episode_steps=200)
