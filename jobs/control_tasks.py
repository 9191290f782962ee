"""CartPole and Acrobot with their sizes as arguments, for jobs with several tasks."""

import time
from typing import Any

from gymnasium.envs.classic_control import AcrobotEnv, CartPoleEnv


class CartPole(CartPoleEnv):
    """gymnasium's CartPole, whose pole has a half-length of 0.5 m by default."""

    def __init__(self, half_length: float = 0.5, render_mode: str | None = None) -> None:
        super().__init__(render_mode=render_mode)
        self.length, self.polemass_length = half_length, self.masspole * half_length


class Acrobot(AcrobotEnv):
    """gymnasium's Acrobot, whose two links have 1 kg and 1 m by default. Each step sleeps for `sleep_s`."""

    def __init__(
        self, mass: float = 1.0, length: float = 1.0, sleep_s: float = 0.0, render_mode: str | None = None
    ) -> None:
        super().__init__(render_mode=render_mode)
        self.LINK_MASS_1 = self.LINK_MASS_2 = mass
        self.LINK_LENGTH_1 = self.LINK_LENGTH_2 = length
        self.LINK_COM_POS_1 = self.LINK_COM_POS_2 = length / 2
        self.LINK_MOI = mass * length**2
        self._sleep_s = sleep_s

    def step(self, action: Any) -> Any:
        """Apply a torque."""
        if self._sleep_s:
            time.sleep(self._sleep_s)
        return super().step(action)  # type: ignore[no-untyped-call]
