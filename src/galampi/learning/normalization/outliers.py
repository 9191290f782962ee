"""Outlier filter for running means and variances, in which one huge value could outweigh the rest of a run."""

import logging

import numpy as np

log = logging.getLogger(__name__)

MAX_DEVIATIONS = 100
"""Outlier threshold, in standard deviations from the mean. One such value among 10,000 doubles the variance."""
_REPORTED_DEVIATIONS = 1000
"""Threshold for a warning, in standard deviations. Smaller outliers are often real, such as a first sparse reward."""


class OutlierFilter:
    """Replaces outliers by the mean of their column, unless they persist and so indicate a change of scale.

    Each rollout with outliers adds to a score of the column. Once the score is high enough, outliers are only clipped
    to `MAX_DEVIATIONS`, so the variance grows geometrically until it includes them. For observations that takes six
    rollouts full of outliers, or steadily more than 5 % of the values. For rewards three rollouts with any outlier
    suffice, because rare rewards may be the goal of the task.
    """

    def __init__(self, names: list[str], *, are_rewards: bool = False, is_centered: bool = True) -> None:
        """Create the filter; the warning refers to the columns by their `names`. Uncentred values lie around 0."""
        self._names, self._are_rewards, self._is_centered = names, are_rewards, is_centered
        self._score = np.zeros(len(names))
        # Range of the accepted values. A rare value, such as a set flag, is not an outlier when it recurs.
        self._low, self._high = np.full(len(names), np.inf), np.full(len(names), -np.inf)
        self._has_warned = False

    def __call__(self, rows: np.ndarray, mean: np.ndarray, deviation: np.ndarray) -> np.ndarray:
        """Return rows [N, k] without outliers, given the running mean and standard deviation [k] (0 if unknown)."""
        if not self._are_rewards:
            self._score *= 0.99
        is_new = (rows < self._low) | (rows > self._high)
        if not np.count_nonzero(is_new):
            return rows
        rows, mean, deviation = (each.astype(np.float64) for each in (rows, mean, deviation))
        for k in np.flatnonzero((deviation == 0) & is_new.any(axis=0)):
            mean[k], deviation[k] = self._estimate(rows[:, k])
        distances = (rows - mean) / np.where(deviation > 0, deviation, np.inf)
        is_outlier = is_new & (np.abs(distances) > MAX_DEVIATIONS)
        self._low = np.minimum(self._low, rows.min(axis=0, where=~is_outlier, initial=np.inf))
        self._high = np.maximum(self._high, rows.max(axis=0, where=~is_outlier, initial=-np.inf))
        self._score += is_outlier.any(axis=0) if self._are_rewards else is_outlier.mean(axis=0)
        is_lasting = self._score >= (3 if self._are_rewards else 5)
        self._warn(rows, is_outlier & (np.abs(distances) > _REPORTED_DEVIATIONS))
        limit = np.where(is_lasting, MAX_DEVIATIONS * deviation, 0)
        return np.where(is_outlier, np.clip(rows, mean - limit, mean + limit), rows)

    def _estimate(self, values: np.ndarray) -> tuple[float, float]:
        """Return robust estimates of centre and deviation of values [N]; the deviation is infinite if none deviates."""
        center = float(median(values)) if self._is_centered else 0.0
        distances = np.abs(values[values != center] - center)
        # Rewards are compared with the deviation of the return, which sums many of them.
        return center, float(median(distances)) * (10 if self._are_rewards else 1) if distances.size else np.inf

    def _warn(self, rows: np.ndarray, is_reported: np.ndarray) -> None:
        if not self._has_warned and is_reported.any():
            self._has_warned = True
            columns = np.flatnonzero(is_reported.any(axis=0))[:5]
            log.warning(
                "%s, over %d standard deviations from the mean; such outliers are limited, and the normalisation "
                "ignores them unless they persist",
                " and ".join(f"{self._names[k]} is {rows[is_reported[:, k], k][0]:g}" for k in columns),
                _REPORTED_DEVIATIONS,
            )


def median(rows: np.ndarray) -> np.ndarray:
    """Return the median of each column of rows [N, ...]; for even N, the middle value that is nearer to 0."""
    ordered = np.sort(rows, axis=0).astype(np.float64)
    lower, upper = ordered[(len(rows) - 1) // 2], ordered[len(rows) // 2]
    return np.asarray(np.where(np.abs(lower) < np.abs(upper), lower, upper))
