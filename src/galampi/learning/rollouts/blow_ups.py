"""Finds the steps in which a solver was already diverging, but its numbers were still finite."""

import numpy as np

from galampi.learning.rollouts.rollout import Rollout

NUM_RECENT = 2000
"""Number of rewards that show what is usual. A blow-up may fill most of one rollout."""
LARGE, HUGE = 10, 1000
"""Distances from the median reward, in median distances, at which a blow-up begins, and is certain."""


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
