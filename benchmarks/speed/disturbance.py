"""Ranks that are slow, or stopped for a while, while their speed is measured."""

from dataclasses import dataclass
from typing import Annotated

import numpy as np
from pydantic import Field

_Nonnegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]


@dataclass(frozen=True)
class Disturbance:
    """Slows ranks down while their speed is measured."""

    slow_rank: int | None = None  # Rank whose updates take `slow_factor` times as long; None for none.
    slow_factor: Annotated[float, Field(ge=1, allow_inf_nan=False)] = 3.0  # See `slow_rank`.
    simulator_s: _Nonnegative = 0.0  # Mean additional time of a simulator's step, s.
    # Sigma of the lognormal distribution of that time, drawn for each simulator and step; a rank waits for the slowest
    # of its simulators.
    simulator_sigma: _Nonnegative = 0.0
    stopped_rank: int | None = None  # Rank that is stopped once, as by SIGSTOP; None for none.
    stop_after_s: _Nonnegative = 0.0  # Time between the first update and the stop, s.
    stop_s: _Nonnegative = 0.0  # Duration of the stop, s.

    def find_mistake(self, num_ranks: int, duration_s: float) -> str:
        """Return an error message for a rank that does not exist or a setting without effect; '' if there is none."""
        for name in ("slow_rank", "stopped_rank"):
            rank = getattr(self, name)
            if rank is not None and not 0 <= rank < num_ranks:
                return f"{name} is {rank}; must lie in [0, {num_ranks - 1}]"
        if self.slow_rank is not None and self.slow_factor == 1:
            return "slow_rank has no effect: slow_factor is 1"
        if self.stopped_rank is not None and not self.stop_s:
            return "stopped_rank has no effect: stop_s is 0"
        if self.simulator_sigma and not self.simulator_s:
            return "simulator_sigma has no effect: simulator_s is 0"
        if self.stopped_rank is not None and self.stop_after_s >= duration_s:
            return f"stop_after_s is {self.stop_after_s:g}; must be less than the {duration_s:g} s of a sample"
        return ""

    def draw_simulator_wait_s(self, shape: tuple[int, ...], random: np.random.Generator) -> float:
        """Draw how much longer a rollout of [T, B] steps takes."""
        sigma = self.simulator_sigma
        times = random.lognormal(-(sigma**2) / 2, sigma, size=shape)
        return float(self.simulator_s * times.max(axis=1).sum())
