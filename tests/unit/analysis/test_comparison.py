"""Comparisons of methods, checked against stored rliable results and small worked examples."""

import numpy as np
import pytest

from galampi.analysis.comparison import (
    Estimate,
    difference,
    interquartile_mean,
    probability_of_improvement,
    share,
)

X = np.array([0.6, -1.0, -0.2, 0.6, -0.4, 0.9, -0.5, 0.0, -2.4, -0.1, 2.4, 2.3])


def test_interquartile_mean_is_that_of_rliable() -> None:
    """The reference is rliable 1.2.0 with 20,000 resamples; its interval comes from different random draws."""
    found = interquartile_mean(X)
    assert found.value == pytest.approx(0.08333333333333333, abs=1e-12)
    assert (found.low, found.high) == pytest.approx((-0.46666667, 0.95), abs=0.05)


def test_ties_count_half() -> None:
    assert probability_of_improvement(np.array([1.0, 2.0]), np.array([1.0, 1.0])).value == 0.75


def test_differences_are_paired() -> None:
    """A constant gain gives an interval of width 0 although the seeds differ widely; unpaired, it would be wide."""
    seeds = np.array([0.0, 100.0, 200.0])
    assert difference(seeds + 3, seeds) == Estimate(3, 3, 3)


def test_shares_have_wilson_s_interval() -> None:
    """Wilson's formula for 16 successes in 20 trials has the centre (p + z^2 / 2n) / (1 + z^2 / n)."""
    z, n, p = 1.959964, 20, 0.8
    centre, denominator = p + z * z / (2 * n), 1 + z * z / n
    half = z * np.sqrt(p * (1 - p) / n + z * z / (4 * n * n))
    found = share(16, 20)
    expected = (0.8, (centre - half) / denominator, (centre + half) / denominator)
    assert (found.value, found.low, found.high) == pytest.approx(expected, abs=1e-5)
    assert f"{found:.2f}" == "0.80 (0.58 to 0.92)"


def test_one_run_has_no_interval() -> None:
    assert f"{interquartile_mean(np.array([5.0])):.1f}" == "5.0"
