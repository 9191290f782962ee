"""Quantiles of the beta and t distributions, for intervals; scipy would be a large dependency for these two."""

import math
from functools import cache

import numpy as np


@cache
@np.errstate(under="ignore")
def beta_quantile(probability: float, a: float, b: float) -> float:
    """Return a quantile of Beta(a, b), to about five digits.

    The density of the log-odds u = log(x / (1 - x)) is proportional to x^a (1 - x)^b. It has no pole, so a sum over
    equal steps of u integrates it.
    """
    edges = np.linspace(-30, 30, 30_001)
    log_odds = (edges[1:] + edges[:-1]) / 2
    log_density = a * log_odds - (a + b) * np.log1p(np.exp(log_odds))
    cumulative = np.cumsum(np.exp(log_density - log_density.max()))
    return 1 / (1 + math.exp(-np.interp(probability * cumulative[-1], cumulative, edges[1:])))


def t_quantile(probability: float, degrees_of_freedom: int) -> float:
    """Return a quantile of Student's distribution above its median; t^2 / (df + t^2) is Beta(1/2, df/2)."""
    x = beta_quantile(2 * probability - 1, 0.5, degrees_of_freedom / 2)
    return math.sqrt(degrees_of_freedom * x / (1 - x))
