"""Every 95 % interval holds the true value in 95 % of simulated experiments, also with few seeds."""

import itertools
import math

import numpy as np
import pytest

from galampi.analysis import confidence_intervals

NUM_TRIALS = 1000
MIN_COVERAGE = 0.95 - 3 * math.sqrt(0.95 * 0.05 / NUM_TRIALS)
"""95 %, less three standard errors of the simulation."""
PROBABILITIES = (0.02, 0.09, 0.17, 0.3, 0.5, 0.8, 0.95)

pytestmark = pytest.mark.parametrize("num_seeds", [2, 3, 4, 5, 10])


def normal(*shape: int) -> np.ndarray:
    return np.random.default_rng(0).normal(size=shape)


def coverage(estimates, true: float) -> float:
    return np.mean([each.low <= true <= each.high for each in estimates])


def binomial(num_successes: int, num_runs: int, probability: float) -> float:
    num_failures = num_runs - num_successes
    return math.comb(num_runs, num_successes) * probability**num_successes * (1 - probability) ** num_failures


def test_interquartile_mean(num_seeds) -> None:
    _, low, high = confidence_intervals.over_runs(100 + 20 * normal(num_seeds, NUM_TRIALS))
    # The upper limit refuses intervals that are wider than necessary.
    assert MIN_COVERAGE < np.mean((low <= 100) & (high >= 100)) < 0.995


def test_paired_difference(num_seeds) -> None:
    trials = normal(NUM_TRIALS, 3, num_seeds)
    estimates = [
        confidence_intervals.difference(5 * seeds + own + 1, 5 * seeds + other) for seeds, own, other in trials
    ]
    assert MIN_COVERAGE < coverage(estimates, 1) < 0.975


def test_geometric_mean(num_seeds) -> None:
    ratios = 2 * np.exp(0.3 * normal(NUM_TRIALS, num_seeds))
    assert MIN_COVERAGE < coverage(map(confidence_intervals.geometric_mean, ratios), 2) < 0.975


@pytest.mark.parametrize("gain", [0.0, 1.0, 2.5])
def test_probability_of_improvement(num_seeds, gain) -> None:
    trials = normal(NUM_TRIALS, 2, num_seeds)
    estimates = [confidence_intervals.probability_of_improvement(own + gain, other) for own, other in trials]
    assert coverage(estimates, (1 + math.erf(gain / 2)) / 2) > MIN_COVERAGE


def test_share(num_seeds) -> None:
    """The coverage of a share is a finite sum, and needs no simulation."""
    estimates = [confidence_intervals.share(count, num_seeds) for count in range(num_seeds + 1)]
    for true in np.linspace(0.01, 0.99, 99):
        holding = [count for count, each in enumerate(estimates) if each.low <= true <= each.high]
        assert sum(binomial(count, num_seeds, true) for count in holding) >= 0.95


def test_difference_of_shares(num_seeds) -> None:
    estimates = {
        counts: confidence_intervals.difference_of_shares(
            *([True] * count + [False] * (num_seeds - count) for count in counts)
        )
        for counts in itertools.product(range(num_seeds + 1), repeat=2)
    }
    for own, other in itertools.product(PROBABILITIES, repeat=2):
        holding = [counts for counts, each in estimates.items() if each.low <= own - other <= each.high]
        assert sum(binomial(a, num_seeds, own) * binomial(b, num_seeds, other) for a, b in holding) >= 0.95


def test_noise_passes_no_claim_of_equality(num_seeds) -> None:
    """The method loses a little more than the margin, and seeds differ by much more."""
    trials = 20 * normal(NUM_TRIALS, 2, num_seeds)
    findings = [
        confidence_intervals.finding(confidence_intervals.difference(own - 5.1, other), margin=5)
        for own, other in trials
    ]
    assert np.mean([each.startswith(("equal", "not lower", "higher")) for each in findings]) < 0.05
    assert findings.count("inconclusive") > NUM_TRIALS / 2
