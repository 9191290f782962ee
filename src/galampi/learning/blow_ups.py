"""Finds the steps in which a solver was already diverging, but its numbers were still finite.

A2C and PPO search each rollout with `find_blow_ups`. A buffer follows each episode with `Suspects`.
"""

from collections import deque
from dataclasses import dataclass, field

import numpy as np

from galampi.learning.rollouts.rollout import Rollout

NUM_RECENT = 2000
"""Number of rewards that show what is usual. A blow-up may fill most of one rollout."""
LARGE, HUGE = 10, 1000
"""Distances from the median reward, in median distances, at which a blow-up begins, and is certain."""
_MAX_AGE = 500
"""Maximum number of transitions between two estimates of the usual values."""


def find_blow_ups(rollout: Rollout, recent: np.ndarray) -> np.ndarray:
    """Return the rows [T, B] of each run of large rewards that gets huge, and is the last that is known of an episode.

    Such rewards would set the scale of all others. The run must end in a failure, or have grown tenfold when a time
    limit or the end of the rollout hides the failure. The rewards of a terminated episode are meant as they are.
    `recent` holds about `NUM_RECENT` rewards, up to those of this rollout.
    """
    valid, found, recent = rollout.valid, np.zeros_like(rollout.valid), recent.astype(np.float64)
    if not len(recent) or not np.ptp(recent):
        return found
    center = np.median(recent)
    spread = np.median(np.abs(recent[recent != center] - center))
    sizes = np.abs(rollout.rewards.astype(np.float64) - center) * valid / spread
    goes_on, fails = np.zeros((2, *valid.shape), np.bool_)
    goes_on[:-1] = valid[1:] & ~(rollout.terminated | rollout.truncated)[:-1]
    fails[:-1] = rollout.truncated[1:] & ~valid[1:] & ~rollout.truncated[:-1]
    for last, simulator in np.argwhere((sizes > HUGE) & ~goes_on & ~rollout.terminated):
        first = last
        while first and goes_on[first - 1, simulator] and sizes[first - 1, simulator] > LARGE:
            first -= 1
        has_grown = sizes[last, simulator] > LARGE * sizes[first, simulator]
        found[first : last + 1, simulator] = fails[last, simulator] or has_grown
    return found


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
