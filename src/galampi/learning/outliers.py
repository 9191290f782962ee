"""Keeps outliers out of running means and variances, where one would outweigh all other values of a run."""

import logging

import numpy as np

log = logging.getLogger(__name__)

MAX_DEVIATIONS = 100
"""Distance from the mean beyond which a new value is an outlier. One value in 10,000 at it doubles a variance."""
_REPORTED_DEVIATIONS = 1000
"""Distance beyond which an outlier is reported. Nearer ones are often real, such as the first reward for a goal."""


class OutlierFilter:
    """Replaces the outliers of some columns by the mean, until they turn out to be a change of scale.

    Each rollout adds to a score of the column. Once the score is high enough, outliers count as `MAX_DEVIATIONS` from
    the mean, so the variance grows geometrically until it includes them. For observations that takes five rollouts of
    outliers, or a steady 5 % of the values. Rare rewards may be the goal of a task, so three rollouts with any suffice.
    """

    def __init__(self, names: list[str], *, are_rewards: bool = False) -> None:
        """Take the name of each column, for the warning."""
        self._names, self._are_rewards = names, are_rewards
        self._score = np.zeros(len(names))
        # Range of the accepted values. A rare value, such as that of a flag, is no outlier when it comes again.
        self._low, self._high = np.full(len(names), np.inf), np.full(len(names), -np.inf)
        self._has_warned = False

    def __call__(self, rows: np.ndarray, mean: np.ndarray, deviation: np.ndarray) -> np.ndarray:
        """Return rows [N, k] without outliers, given the running mean and deviation [k]; 0 for an unknown deviation."""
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
        """Return a centre and a deviation of values [N] that outliers do not change; infinite if all are equal."""
        center = 0.0 if self._are_rewards else float(median(values))
        distances = np.abs(values[values != center] - center)
        # The deviation of rewards is that of their return, a sum of many.
        return center, float(median(distances)) * (10 if self._are_rewards else 1) if distances.size else np.inf

    def _warn(self, rows: np.ndarray, is_reported: np.ndarray) -> None:
        if not self._has_warned and is_reported.any():
            self._has_warned = True
            columns = np.flatnonzero(is_reported.any(axis=0))[:5]
            log.warning(
                "%s, over %d standard deviations from the mean; such outliers are clipped, and the normalisation "
                "ignores them unless they persist",
                " and ".join(f"{self._names[k]} is {rows[is_reported[:, k], k][0]:g}" for k in columns),
                _REPORTED_DEVIATIONS,
            )


def median(rows: np.ndarray) -> np.ndarray:
    """Return the median of each column of rows [N, ...]; of two middle values, the one nearer to 0."""
    ordered = np.sort(rows, axis=0).astype(np.float64)
    lower, upper = ordered[(len(rows) - 1) // 2], ordered[len(rows) // 2]
    return np.asarray(np.where(np.abs(lower) < np.abs(upper), lower, upper))
