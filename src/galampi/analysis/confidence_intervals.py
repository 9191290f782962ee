"""Means, shares, differences and ratios with 95 % intervals, and the test of whether returns differ beyond chance.

The interquartile mean and the probability of improvement follow Agarwal et al., "Deep RL at
the Edge of the Statistical Precipice" (NeurIPS 2021, arXiv 2108.13264). Their bootstrap intervals are not used: with 2
to 5 runs of one task they are far too narrow.

With 2 to 10 seeds, each interval holds the true value in at least about 95 % of simulated experiments
(tests/unit/analysis/test_coverage.py).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple

import numpy as np

from galampi.analysis.steps_and_times import Floats

RISK = 0.025
"""Probability that chance is taken for a gain; one tail of a 95 % interval."""
_ROUNDING = 1e-6
"""Share of a return that is no difference, because rewards and actions have the seven digits of float32."""


class Estimate(NamedTuple):
    """A number and the ends of its 95 % interval, which are NaN where a single run gives none."""

    value: float
    low: float
    high: float

    def __format__(self, spec: str) -> str:
        """Format the number and its interval with a numeric format spec."""
        if np.isnan(self.low):
            return f"{self.value:{spec}}"
        return f"{self.value:{spec}} ({self.low:{spec}} to {self.high:{spec}})"


def share(num_successes: float, num_runs: int) -> Estimate:
    """Return the share of successes with the exact interval of Clopper and Pearson (1934)."""
    num_failures = num_runs - num_successes
    low = beta_quantile(0.025, num_successes, num_failures + 1) if num_successes else 0.0
    high = beta_quantile(0.975, num_successes + 1, num_failures) if num_failures else 1.0
    return Estimate(num_successes / num_runs, low, high)


@np.errstate(under="ignore")
def difference_of_shares(own: Sequence[bool], other: Sequence[bool]) -> Estimate:
    """Return the share of successes among some runs minus that among others, with an exact interval.

    The interval holds p - q for all true shares p and q under which the observed difference lies in neither tail of
    2.5 % (Santner and Snell 1980). They are taken from a grid, and the interval is widened by its step.
    """
    grid, step = np.linspace(0, 1, 501, retstep=True)
    n, m = len(own), len(other)
    # Each possible difference minus the observed one, times n m so that ties are exact.
    excess = (np.arange(n + 1)[:, None] - sum(own)) * m - (np.arange(m + 1) - sum(other)) * n
    tails = [_binomial(n, grid) @ is_in_tail @ _binomial(m, grid).T for is_in_tail in (excess >= 0, excess <= 0)]
    plausible = (grid[:, None] - grid)[np.minimum(*tails) >= 0.025]
    low, high = np.clip([plausible.min() - step, plausible.max() + step], -1, 1)
    return Estimate(sum(own) / n - sum(other) / m, float(low), float(high))


def _binomial(num_runs: int, shares: Floats) -> Floats:
    """Return the probabilities [G, num_runs + 1] of each number of successes, for G true shares."""
    counts, p = np.arange(num_runs + 1), shares[:, None]
    ways = np.array([math.comb(num_runs, count) for count in range(num_runs + 1)], float)
    return np.asarray(ways * p**counts * (1 - p) ** (num_runs - counts))


def over_runs(values: Floats) -> tuple[Floats, Floats, Floats]:
    """Return interquartile means [M] over S runs of values [S, M], and the ends of their 95 % intervals.

    The interval is the wider of two: that of the trimmed mean, and that of all runs. The first alone ignores a run that
    failed, and has no width if the other runs tie. Both ends are NaN for a single run.
    """
    num_cut = len(values) // 4
    inner = np.sort(values, axis=0)[num_cut : len(values) - num_cut]
    # Sorted, NaN comes last, where it is cut off.
    value = np.where(np.isnan(values).any(axis=0), np.nan, inner.mean(axis=0))
    half = np.maximum(_half_width(values, num_cut), _half_width(values))
    return value, value - half, value + half


@np.errstate(invalid="ignore", over="ignore")  # Returns of a diverged run.
def _half_width(values: Floats, num_cut: int = 0) -> Floats:
    """Return half the width [...] of the 95 % t interval of a mean over S runs of values [S, ...]; NaN for one run.

    The mean leaves out the `num_cut` lowest and highest runs, and keeps h. The half width is
    t(h - 1) sqrt(sum (w - mean w)^2 / (h (h - 1))), where w are the values clipped to the range of the kept ones
    (Yuen 1974). Without a cut this is Student's interval.
    """
    num_kept = len(values) - 2 * num_cut
    if num_kept < 2:
        return np.full(values.shape[1:], np.nan)
    ordered = np.sort(values, axis=0)
    squares = len(values) * np.clip(values, ordered[num_cut], ordered[-1 - num_cut]).var(axis=0)
    return np.asarray(t_quantile(0.975, num_kept - 1) * np.sqrt(squares / (num_kept * (num_kept - 1))))


def interquartile_mean(scores: Sequence[float | None] | Floats) -> Estimate:
    """Return `over_runs` of one score for each run; NaN if a run has none."""
    return Estimate(*map(float, over_runs(np.array(scores, np.float64))))


def mean(values: Floats) -> Estimate:
    """Return the mean of values [S] with Student's t interval."""
    value, half = float(values.mean()), float(_half_width(values))
    return Estimate(value, value - half, value + half)


def difference(scores: Floats, others: Floats) -> Estimate:
    """Return the mean of `scores` [S] minus `others` [S], which are paired by seed."""
    return mean(scores - others)


@np.errstate(all="ignore")
def geometric_mean(values: Floats) -> Estimate:
    """Return the geometric mean of values [S], such as ratios; 0 without an interval if a value is 0."""
    return Estimate(*map(float, np.exp(mean(np.log(values)))))


def probability_of_improvement(scores: Floats, others: Floats) -> Estimate:
    """Return the probability that a run with score X [S] beats one with Y [S'], P(X > Y) + P(X = Y) / 2.

    The estimate varies no more than a share of min(S, S') runs (Birnbaum and Klose 1957), and gets that interval.
    """
    num_runs = min(len(scores), len(others))
    return share(float(np.sign(scores[:, None] - others).mean() + 1) / 2 * num_runs, num_runs)


def finding(estimate: Estimate, margin: float | None = None, equal_at: float = 0.0) -> str:
    """Return in words what the interval of a comparison shows.

    An interval that includes `equal_at` is no evidence of equality: few seeds or much noise always give one. Only an
    interval that ends within the margin is.

    Args:
        estimate: A difference or a ratio.
        margin: Maximum distance from `equal_at` that counts as equal.
        equal_at: 0 for a difference, 1 for a ratio.
    """
    low, high = estimate.low - equal_at, estimate.high - equal_at
    is_not_lower, is_not_higher = (False, False) if margin is None else (low > -margin, high < margin)
    if is_not_lower and is_not_higher:
        return "equal within the margin"
    if low > 0:
        return "higher"
    if high < 0:
        return "lower"
    if is_not_lower or is_not_higher:
        return f"not {'lower' if is_not_lower else 'higher'} by more than the margin"
    return "inconclusive"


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
    """Compares the episodes that a policy and its rival have both begun, pair by pair. A failed episode is a loss.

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


@cache
@np.errstate(under="ignore")
def beta_quantile(probability: float, a: float, b: float) -> float:
    """Return a quantile of Beta(a, b), to about five digits; scipy would be a large dependency for this alone.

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
