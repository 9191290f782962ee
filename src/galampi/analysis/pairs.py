"""Compares two policies that have played the same episodes, pair by pair. A failed episode is a loss."""

import math
from dataclasses import dataclass, field

import numpy as np

from galampi.analysis.comparison import RISK, is_higher

_ROUNDING = 1e-6
"""Share of a return that is no difference, because rewards and actions have the seven digits of float32."""


@dataclass
class Played:
    """Results of one policy in consecutive episodes."""

    returns: list[float] = field(default_factory=list)  # NaN where the simulator failed.
    lengths: list[int] = field(default_factory=list)  # 0 where the reset failed, before the policy acted.

    def __len__(self) -> int:
        return len(self.returns)

    @property
    def begun(self) -> list[float]:
        """Returns of the episodes in which the policy has acted."""
        return [value for value, length in zip(self.returns, self.lengths, strict=True) if length]


class Pairs:
    """The episodes that a policy and its rival have both begun.

    Attributes:
        gains: The policy's return minus the rival's, in the episodes that both have finished.
        num_more_failures: The policy's failed episodes minus the rival's.
        differences: The gains, without those that are rounding, and an entry for each episode in which only one has
            failed. That is a loss of the typical size for the one that failed. The worst return in its place would
            bring back the luck of the episode, which pairs are there to remove.
    """

    def __init__(self, policy: Played, rival: Played) -> None:
        size = min(len(policy), len(rival))
        has_begun = np.minimum(policy.lengths[:size], rival.lengths[:size]) > 0
        ours, theirs = returns = np.array([policy.returns[:size], rival.returns[:size]])[:, has_begun]
        is_whole = ~np.isnan(returns).any(axis=0)
        self.gains = (ours - theirs)[is_whole]
        gains = np.where(abs(self.gains) > _ROUNDING * abs(returns[:, is_whole]).max(axis=0), self.gains, 0)
        signs = np.isnan(theirs).astype(int) - np.isnan(ours)
        self.num_more_failures = -int(signs.sum())
        self.differences = np.append(gains, signs[signs != 0] * (abs(gains).mean() if gains.any() else 1))

    @property
    def is_ahead(self) -> bool:
        """Whether the policy has the higher mean return, and has not failed more often."""
        return bool(self.differences.sum() > 0) and self.num_more_failures <= 0

    def shows_gain(self, risk: float = RISK) -> bool:
        """Return whether the policy is so far ahead that an equal one gets there with a probability below `risk`."""
        return len(self.differences) >= min_pairs(risk) and self.is_ahead and is_higher(self.differences, risk=risk)


def min_pairs(risk: float = RISK) -> int:
    """Return the number of pairs that an equal policy wins without exception with a probability below `risk`.

    The t test alone takes any two equal differences for proof. These are common where returns have only a few values.
    """
    return math.ceil(-math.log2(risk))
