"""Collects what a comparison shows of a batch of episodes: the numbers of the info, and the steps of episode 1."""

import math
from itertools import islice

import numpy as np

from galampi.environments import Simulators
from galampi.environments.api_checks import read_info_numbers
from galampi.environments.residual_action import WHOLE_ACTION_KEY
from galampi.results.evaluation import INFO_PREFIX
from galampi.results.schema import MAX_NUMBERS


class EpisodeDetails:
    """Details of one episode.

    Attributes:
        steps: Reward, action and numbers of the info in each step, if these are kept.
    """

    def __init__(self, simulators: Simulators, index: int, *, keeps_steps: bool, is_corrected: bool) -> None:
        self._simulators, self._index, self._keeps_steps = simulators, index, keeps_steps
        self._is_corrected = is_corrected
        self._sums: dict[str, tuple[int, float, float]] = {}  # Count, sum and last value.
        self.steps: list[dict[str, float]] = []

    def add(self, action: np.ndarray, reward: float) -> None:
        """Add the step that the simulator has just taken. NaN in the info means that this step has no value."""
        info = self._simulators.raw[self._index][1]
        found = read_info_numbers(info)
        numbers = {
            INFO_PREFIX + name: value for name, value in islice(found.items(), MAX_NUMBERS) if not math.isnan(value)
        }
        for name, value in numbers.items():
            count, total, _ = self._sums.get(name, (0, 0.0, 0.0))
            self._sums[name] = count + 1, total + value, value
        if self._keeps_steps:
            # With a controller, the policy's own action is only the residual.
            named = info[WHOLE_ACTION_KEY] if self._is_corrected else self._simulators.actuation.by_name(action)
            self.steps.append({"reward": reward} | named | numbers)

    @property
    def numbers(self) -> dict[str, float]:
        """Mean and last value of each number. The mean suits a drag, and the last value a running total."""
        return {
            f"{name}, {kind}": value
            for name, (count, total, last) in self._sums.items()
            for kind, value in (("mean of steps", total / count), ("last step", last))
        }
