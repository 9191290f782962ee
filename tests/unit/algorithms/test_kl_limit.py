"""The learning rate falls while updates change the policy by more than `learner.max_kl`."""

import math

import numpy as np
import pytest
from support.learners import start_learner

from galampi.algorithms.on_policy.step_rules.kl_limit import KlLimit
from galampi.gossip.averaging import lerp
from galampi.job import load_job


def start(max_kl, **arguments):
    settings = {"preset": "ppo", "rollout_length": 16, "learning_rate": 0.01, "max_kl": max_kl}
    job = load_job(
        None, {"environment.id": "Pendulum-v1", **{f"learner.{key}": each for key, each in settings.items()}}
    )
    return start_learner(job, **arguments)


def train(learner, collector, num_updates):
    """Return the mean KL divergence of each update."""
    divergences = []
    for _ in range(num_updates):
        for batch in learner.minibatches(collector.collect()[0]):
            divergences.append(learner.compute_gradient(batch).approx_kl)
            learner.apply_gradient(learner.learning_rate(0))
            learner.refresh()
    return np.reshape(divergences, (num_updates, -1)).mean(1)


@pytest.mark.more
def test_divergence_settles_at_the_limit():
    limited, free = (train(*start(max_kl), 40)[20:].mean() for max_kl in (0.002, 0))
    assert 0.001 < limited < 0.004 and free > 0.008


def test_limit_that_is_never_reached_changes_nothing():
    (limited, first), (free, second) = start(100), start(0)
    train(limited, first, 2), train(free, second, 2)
    assert np.array_equal(limited.z, free.z)


def test_lowered_rate_is_resumed_and_averaged_with_other_ranks():
    (trained, collector), (resumed, _), (peer, _) = (start(1e-5, num_ranks=2) for _ in range(3))
    train(trained, collector, 2)
    resumed.load_state(trained.state())
    lerp(peer.message, trained.message, 0.5)
    assert resumed.learning_rate(0) == trained.learning_rate(0) < 0.007
    assert peer.learning_rate(0) == pytest.approx(math.sqrt(0.01 * trained.learning_rate(0)))


def test_ranks_that_average_gradients_keep_one_rate():
    ranks = [start(0.002, action_seed=rank) for rank in range(2)]
    batches = [learner.minibatches(collector.collect()[0]) for learner, collector in ranks]
    learners = [learner for learner, _ in ranks]
    for pair in zip(*batches, strict=True):
        for learner, batch in zip(learners, pair, strict=True):
            learner.compute_gradient(batch)
        mean = np.mean([learner.gradient for learner in learners], 0)
        for learner in learners:
            learner.gradient[:] = mean
            learner.apply_gradient(learner.learning_rate(0))
            learner.refresh()
    assert learners[0].learning_rate(0) == learners[1].learning_rate(0) < 0.01


@pytest.mark.parametrize(
    ("divergences", "low", "high"),
    [([math.inf], 0.98, 0.99), ([math.nan] * 9, 1, 1), ([9] * 999, 0.029, 0.031), ([9] * 999 + [0] * 999, 1, 1)],
    ids=["one outlier", "unknown", "floor", "recovers"],
)
def test_factor_stays_within_bounds(divergences, low, high):
    limit = KlLimit(0.03, np.zeros(1, np.float32), np.zeros(1, np.float32))
    for kl in divergences:
        limit.measure(kl)
        limit.step()
    assert low <= limit.factor <= high
