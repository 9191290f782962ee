"""Comparisons of methods over seeds: shares of successes, differences, probabilities; all with 95 % intervals.

Pure functions of arrays. Definitions follow Agarwal et al., "Deep RL at the Edge of the Statistical Precipice" (NeurIPS
2021, arXiv 2108.13264), and their library rliable.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from galampi.analysis.statistics import Floats, bootstrap
from galampi.analysis.statistics import interquartile_mean as iqm

_Z = 1.959963984540054
"""Quantile of the normal distribution for two-sided 95 % intervals."""


class Estimate(NamedTuple):
    """A number and the ends of its 95 % interval, which are NaN for a single run."""

    value: float
    low: float
    high: float

    def __format__(self, spec: str) -> str:
        """Format the number and its interval with a numeric format spec."""
        if np.isnan(self.low):
            return f"{self.value:{spec}}"
        return f"{self.value:{spec}} ({self.low:{spec}} to {self.high:{spec}})"


def share(num_successes: int, num_runs: int) -> Estimate:
    """Return the share of successes with Wilson's score interval (Wilson 1927)."""
    value, spread = num_successes / num_runs, _Z**2 / num_runs
    center = value + spread / 2
    half = math.sqrt(spread * (value * (1 - value) + spread / 4))
    return Estimate(value, (center - half) / (1 + spread), (center + half) / (1 + spread))


def interquartile_mean(scores: Floats) -> Estimate:
    """Return the interquartile mean of scores [S] of S runs."""
    return _estimate(iqm, scores)


def difference(scores: Floats, others: Floats) -> Estimate:
    """Return the mean of `scores` [S] minus `others` [S], which are paired by seed."""
    return _estimate(lambda runs: runs.mean(axis=1), scores - others)


def median(values: Floats) -> Estimate:
    """Return the median of values [S], one per round."""
    return _estimate(lambda rounds: np.median(rounds, axis=1), values)


def probability_of_improvement(scores: Floats, others: Floats) -> Estimate:
    """Return the probability that a run with score X [S] beats one with Y [S'], P(X > Y) + P(X = Y) / 2."""
    return _estimate(lambda x, y: (np.sign(x[:, :, None] - y[:, None]) + 1).mean(axis=(1, 2)) / 2, scores, others)


def _estimate(statistic: Callable[..., Floats], *samples: Floats) -> Estimate:
    """Return a statistic of samples [S] with its interval; see `bootstrap`."""
    return Estimate(*map(float, bootstrap(statistic, *samples)))
