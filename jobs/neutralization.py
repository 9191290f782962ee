"""A tank that neutralises acid waste water with caustic soda, and its PI controller.

The pH reacts nine times as strongly to soda at 8 as at 6.4, so no fixed gains suit all targets. The model is a stirred
tank with a carbonate buffer. Concentrations are in mmol/l, and time is in env steps.
"""

from typing import Any

import gymnasium as gym
import numpy as np

CARBONATE, PK1, PK2 = 2.0, 6.35, 10.33
PH = np.linspace(1, 13, 1201)
_BICARBONATE_SHARE = 1 / (1 + 10 ** (PK1 - PH) + 10 ** (PH - PK2))
EXCESS_SODA = CARBONATE * _BICARBONATE_SHARE * (1 + 2 * 10 ** (PH - PK2)) + 10 ** (PH - 11) - 10 ** (3 - PH)
"""The titration curve: soda minus strong acid at each `PH`, by the balance of charges."""
MAX_DOSE = 0.8
"""Soda that the open valve adds to the tank in one step."""
CHANGE_EVERY = 25


class Tank(gym.Env[np.ndarray, np.ndarray]):
    """Each step costs the distance of the pH from its target. Target and flow change every 25 steps."""

    observation_space = gym.spaces.Box(0, 14, (4,))  # measured pH, target, flow, position of the valve
    action_space = gym.spaces.Box(0, 1, (1,))  # command to the valve

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Start at pH 6.5, with waste water whose acidity is not measured."""
        super().reset(seed=seed)
        self.acid, self.soda = self.np_random.uniform(1.5, 2.5), np.interp(6.5, PH, EXCESS_SODA)
        self.valve, self.num_steps = 0.4, 0
        return self._observe(), {}

    def step(self, action: np.ndarray) -> tuple[Any, ...]:
        """Move the valve, which lags, and exchange a share `flow` of the tank's water."""
        self.valve += 0.5 * (float(action[0]) - self.valve)
        self.soda += MAX_DOSE * self.valve - self.flow * (self.acid + self.soda)
        self.num_steps += 1
        error = abs(float(np.interp(self.soda, EXCESS_SODA, PH)) - self.target)
        return self._observe(), -error, False, False, {"error": error}

    def _observe(self) -> np.ndarray:
        if self.num_steps % CHANGE_EVERY == 0:
            self.target, self.flow = self.np_random.uniform([6.0, 0.05], [8.0, 0.12])
        measured = np.interp(self.soda, EXCESS_SODA, PH) + self.np_random.normal(0, 0.01)
        return np.array([measured, self.target, self.flow, self.valve], np.float32)


class Pi:
    """A PI controller whose integral cannot wind up. `python benchmarks/controllers.py --tune tank` found its gains."""

    def __init__(self, gains: tuple[float, ...] = (0.503, 0.0728)) -> None:
        self.gains, self.integral = gains, 0.4

    def __call__(self, observation: np.ndarray, info: dict[str, Any]) -> float:
        """Return the command to the valve."""
        error = float(observation[1] - observation[0])
        self.integral = min(max(self.integral + self.gains[1] * error, 0), 1)
        return self.gains[0] * error + self.integral
