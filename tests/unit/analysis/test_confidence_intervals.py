"""Comparisons of methods, checked against published tables and small worked examples."""

import numpy as np
import pytest

from galampi.analysis.confidence_intervals import (
    Estimate,
    difference,
    finding,
    geometric_mean,
    interquartile_mean,
    probability_of_improvement,
    share,
    t_quantile,
)


@pytest.mark.parametrize(("degrees_of_freedom", "t"), [(1, 12.7062), (4, 2.7764), (30, 2.0423), (1000, 1.9623)])
def test_t_is_that_of_the_tables(degrees_of_freedom, t) -> None:
    assert t_quantile(0.975, degrees_of_freedom) == pytest.approx(t, abs=1e-4)


def test_ties_count_half() -> None:
    assert probability_of_improvement(np.array([1.0, 2.0]), np.array([1.0, 1.0])).value == 0.75


def test_differences_are_paired() -> None:
    """A constant gain gives an interval of width 0 although the seeds differ widely; unpaired, it would be wide."""
    seeds = np.array([0.0, 100.0, 200.0])
    assert difference(seeds + 3, seeds) == Estimate(3, 3, 3)


def test_shares_have_the_exact_interval() -> None:
    """Five successes in five runs have a probability of 2.5 % at the lower end."""
    assert share(5, 5) == pytest.approx((1, 0.025**0.2, 1), abs=1e-5)
    assert share(0, 5) == pytest.approx((0, 0, 1 - 0.025**0.2), abs=1e-5)
    assert f"{share(16, 20):.3f}" == "0.800 (0.563 to 0.943)"


def test_geometric_mean_with_a_zero_has_no_interval() -> None:
    assert f"{geometric_mean(np.array([0.0, 2.0])):.1f}" == "0.0"


@pytest.mark.parametrize(
    ("low", "high", "margin", "words"),
    [
        (1, 9, None, "higher"),
        (-9, -1, 5, "lower"),
        (-0.1, 0.1, None, "inconclusive"),
        (-9, 9, 5, "inconclusive"),
        (np.nan, np.nan, 5, "inconclusive"),
        (-4, 4, 5, "equal within the margin"),
        (1, 4, 5, "equal within the margin"),
        (-4, 9, 5, "not lower by more than the margin"),
        (-9, 4, 5, "not higher by more than the margin"),
    ],
)
def test_only_a_margin_shows_equality(low, high, margin, words) -> None:
    assert finding(Estimate(0, low, high), margin) == words
    assert finding(Estimate(1, low + 1, high + 1), margin, equal_at=1) == words


def test_one_run_has_no_interval() -> None:
    assert f"{interquartile_mean(np.array([5.0])):.1f}" == "5.0"
