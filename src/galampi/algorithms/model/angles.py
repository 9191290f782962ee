"""Finds the observed values that leave one bound of their space and come back at the other, as a compass does."""

import numpy as np

from galampi.environments.spaces.observation_encoding import Encoding


class Angles:
    """Counts the changes of each observed value by their size, in quarters of its range.

    An angle mostly moves by less than a quarter, now and then by more than three, and hardly ever in between. A set
    point or a switch does not pass for one, because it stands still between its jumps.

    The model must take the short way round. A stored jump of a whole turn would otherwise count as a disturbance, and
    throw the predicted angle far out of its range.

    Attributes:
        low: [D], lower bounds.
        periods: [D], the range of each angle; 0 for other values.
    """

    def __init__(self, encoding: Encoding) -> None:
        low, self._ranges = encoding.cycles
        self.low, self.periods = low, np.zeros_like(low)
        self._counts = np.zeros((3, len(low)), np.int64)

    def count(self, change: np.ndarray) -> None:
        """Note the change [D] of the observation in one env step."""
        size, quarter = np.abs(change), self._ranges / 4
        is_turn = (size > 3 * quarter) & (size <= self._ranges)
        self._counts += [(size > 0) & (size <= quarter), (size > quarter) & ~is_turn, is_turn]
        num_moves, num_jumps, num_turns = self._counts
        self.periods = np.where((num_moves > num_turns) & (num_turns > num_jumps), self._ranges, 0)

    def shorten(self, change: np.ndarray) -> np.ndarray:
        """Return changes [..., D] without whole turns."""
        return np.asarray(change - self.periods * np.round(change / np.where(self.periods, self.periods, np.inf)))
