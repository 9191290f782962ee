"""A small environment whose observation is a Dict: a Discrete region and a continuous weight."""

from typing import Any

import gymnasium as gym
import numpy as np


class Mail(gym.Env[dict[str, Any], Any]):
    """Sort a light letter into its region's tray, a heavy one into the next tray. Best return 20, random 6.67."""

    observation_space = gym.spaces.Dict(
        {"region": gym.spaces.Discrete(3), "weight": gym.spaces.Box(0.0, 1.0, (1,), np.float32)}
    )
    action_space = gym.spaces.Discrete(3)

    def __init__(self, num_letters: int = 20) -> None:
        self.num_letters = num_letters

    def reset(self, **kwargs: Any) -> tuple[dict[str, Any], dict[str, Any]]:
        """Take the first letter."""
        super().reset(**kwargs)
        self.num_sorted = 0
        return self._next_letter(), {}

    def step(self, action: Any) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Put a letter into a tray, and take the next."""
        tray = self.region if self.weight < 0.5 else (self.region + 1) % 3
        self.num_sorted += 1
        return self._next_letter(), float(action == tray), self.num_sorted == self.num_letters, False, {}

    def _next_letter(self) -> dict[str, Any]:
        self.region, self.weight = int(self.np_random.integers(3)), self.np_random.random(1, np.float32)
        return {"region": self.region, "weight": self.weight}
