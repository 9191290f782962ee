"""The test by which galampi decides that returns differ beyond chance."""

import math
from collections.abc import Sequence

import numpy as np

from galampi.analysis.quantiles import t_quantile
from galampi.analysis.statistics import Floats

RISK = 0.025
"""Probability that chance is taken for a gain; one tail of a 95 % interval."""


def is_higher(values: Sequence[float] | Floats, others: Sequence[float] | Floats = (), risk: float = RISK) -> bool:
    """Return whether the mean of `values` exceeds that of `others` beyond chance, by Student's one-sided t test.

    Without `others`, the values are differences of pairs, and their mean must exceed 0. Two samples should have about
    the same size. A single value shows nothing.
    """
    samples = [values, others] if len(others) else [values]
    if min(map(len, samples)) < 2:
        return False
    gain = np.mean(values) - (np.mean(others) if len(others) else 0)
    error = math.sqrt(sum(np.var(each, ddof=1) / len(each) for each in samples))
    return bool(gain > t_quantile(1 - risk, sum(len(each) - 1 for each in samples)) * error)
