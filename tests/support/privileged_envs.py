"""An environment whose observations hold more than a policy may see."""

import gymnasium as gym
import numpy as np
from gymnasium import spaces

PARTS = {
    "numbers": spaces.Box(-5, 5, (3,)),
    "choice": spaces.Discrete(4),
    "image": spaces.Box(0, 255, (8, 9, 3), np.uint8),
    "camera": spaces.Box(0, 255, (36, 40, 1), np.uint8),
}


class Privileged(gym.Env):
    """Pays `state.secret`, whatever the action. A `robot` has only the sensor."""

    def __init__(self, sensor="numbers", extra="numbers", robot=False):
        state = spaces.Dict(extra=PARTS[extra], secret=spaces.Box(-1, 1, (1,)))
        self.observation_space = spaces.Dict(([] if robot else [("state", state)]) + [("sensor", PARTS[sensor])])
        self.action_space = spaces.Box(-np.inf, np.inf, (2,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.observation_space.seed(int(self.np_random.integers(1 << 30)))
        self._seen = self.observation_space.sample()
        return self._seen, {}

    def step(self, action):
        return self._seen, float(self._seen["state"]["secret"][0]), True, False, {}
