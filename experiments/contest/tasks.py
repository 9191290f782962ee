"""Two small tasks of the suite: the tutorial's room, and a design problem."""

from typing import Any

import gymnasium as gym
import numpy as np


class Room(gym.Env[np.ndarray, np.ndarray]):
    """A radiator keeps a room at 21 degrees."""

    observation_space, action_space = gym.spaces.Box(-100, 100, (3,)), gym.spaces.Box(0, 1, (1,))

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Start with a cold room, on a day of random weather."""
        super().reset(seed=seed)
        self.room, self.radiator, self.outside = 18.0, 30.0, self.np_random.uniform(-5, 15)
        return np.array([self.room, self.radiator, self.outside], np.float32), {}

    def step(self, action: np.ndarray) -> tuple[Any, ...]:
        """Heat for one step, which costs the error in degrees."""
        self.radiator += 12 * float(action[0]) - 0.3 * (self.radiator - self.room)
        self.room += 0.1 * (self.radiator - self.room) - 0.1 * (self.room - self.outside)
        return np.array([self.room, self.radiator, self.outside], np.float32), -abs(self.room - 21), False, False, {}


class Design(gym.Env[np.ndarray, np.ndarray]):
    """Episodes of one step, in which six numbers cost their squared distance from the best design."""

    observation_space, action_space = gym.spaces.Box(-1, 1, (3,)), gym.spaces.Box(-1, 1, (6,))

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Return the only observation."""
        return np.zeros(3, np.float32), {}

    def step(self, action: np.ndarray) -> tuple[Any, ...]:
        """Judge a design."""
        best = np.array([0.5, -0.4, 0.3, 0.6, -0.2, -0.6])
        return np.zeros(3, np.float32), -float(np.square(action - best).sum()), True, False, {}
