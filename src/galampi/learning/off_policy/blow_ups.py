"""Recognises the transitions in which a solver was already diverging, but its numbers were still finite."""

from collections import deque
from dataclasses import dataclass, field

import numpy as np

from galampi.learning.rollouts.blow_ups import HUGE, LARGE, NUM_RECENT

_MAX_AGE = 500
"""Maximum number of transitions between two estimates of the usual values."""


class UsualValues:
    """Median and spread of each of k values, over the last `NUM_RECENT` transitions."""

    def __init__(self) -> None:
        self._recent = deque[np.ndarray](maxlen=NUM_RECENT)
        self._center = self._spread = np.full(1, np.nan)
        self._num_until_estimate = 4

    def measure(self, values: np.ndarray) -> float:
        """Add values [k], and return the largest distance of one from its median, in median distances."""
        self._recent.append(values)
        self._num_until_estimate -= 1
        if not self._num_until_estimate:
            self._num_until_estimate = min(1 + len(self._recent) // 4, _MAX_AGE)
            recent = np.array(self._recent, np.float64)
            self._center = np.median(recent, axis=0)
            distances = np.abs(recent - self._center).T
            self._spread = np.array([np.median(each[each > 0]) if each.any() else np.nan for each in distances])
        return float(np.fmax.reduce(np.abs(values - self._center) / self._spread, initial=0.0))


@dataclass
class Suspects:
    """The last transitions of an episode, as far back as each has an unusually large reward or observation.

    Attributes:
        numbers: Numbers of these transitions in the buffer.
        sizes: Their results of `UsualValues.measure`.
    """

    numbers: list[int] = field(default_factory=list)
    sizes: list[float] = field(default_factory=list)

    def add(self, number: int, size: float) -> None:
        """Add the next transition of the episode; one of the usual size clears all suspicion."""
        if size > LARGE:
            self.numbers.append(number)
            self.sizes.append(size)
        else:
            self.numbers, self.sizes = [], []

    @property
    def are_huge(self) -> bool:
        """Whether these transitions are a blow-up if the simulator fails now."""
        return bool(self.sizes) and self.sizes[-1] > HUGE

    @property
    def have_grown(self) -> bool:
        """Whether they look like a blow-up even without a failure, which a time limit or a stop may hide."""
        return self.are_huge and self.sizes[-1] > LARGE * self.sizes[0]
