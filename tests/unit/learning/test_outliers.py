"""Normalisation with outliers, unusual units and changes of scale."""

import numpy as np
import pytest
from support.learners import normalization_for
from support.old_jobs import dump_as_0_1

from galampi.job import parse_job
from galampi.learning.normalization.running import MAX_UPDATES

NUM_ROWS = 64


class Rank:
    """The normalisation of three observed numbers and of the rewards, with episodes of one step."""

    def __init__(self, first, epsilon=0.0):
        settings = {"normalize_observations": True, "normalize_returns": True, "variance_epsilon": epsilon}
        self.normalization, self.part, self.gradient = normalization_for(3, **settings)
        self.normalization.initialize(first)

    def collect(self, rows):
        """Count rows [N, 4] of observations and a reward."""
        self.normalization.refresh()
        self.normalization.accumulate(rows[:, :3])
        always = np.ones((len(rows), 1), np.bool_)
        self.normalization.normalize_rewards(rows[:, 3:], always, ~always, always)
        self.normalization.write_gradient()

    def learn(self, rollouts):
        for rows in rollouts:
            self.collect(rows)
            self.normalization.step(1.0)
        return self

    @property
    def deviations(self):
        self.normalization.refresh()
        return np.array([*self.normalization.observations.std, self.normalization.returns.divisor()])


def draw(*shape):
    return np.random.default_rng(1).normal(size=(*shape, NUM_ROWS, 4)).astype(np.float32)


@pytest.mark.parametrize("size", [1e4, -1e6, 3e38])
@pytest.mark.parametrize("where", [(0, 0), (0, slice(5)), (1, 3), (30, 3), (slice(30, 32),)])
@pytest.mark.parametrize("method", ["alone", "gossip", "allreduce"])
def test_outliers_leave_the_deviations_unchanged(method, where, size, caplog):
    """Row 0 of rollout 0 is also the only observation from which the offset is taken."""
    rollouts = draw(1 if method == "alone" else 2, 50)
    rollouts[0][where][..., 1:] = size
    ranks = [Rank(rollouts[0, 0, :1, :3]) for _ in rollouts]
    for of_ranks in rollouts.swapaxes(0, 1):
        for rank, rows in zip(ranks, of_ranks, strict=True):
            rank.collect(rows)
        shared = [rank.gradient if method == "allreduce" else rank.part for rank in ranks]
        shared[0][:] = shared[-1][:] = np.mean(shared, axis=0)
        for rank in ranks:
            rank.normalization.step(1.0)
    for rank in ranks:
        np.testing.assert_allclose(rank.deviations, 1, atol=0.1)
    of_observations, of_rewards = caplog.messages
    assert of_observations.startswith(f"observation[1] is {size:g} and observation[2] is {size:g}, over")
    assert of_rewards.startswith(f"a reward is {size:g}, over")


def test_recurring_outliers_of_observations_are_ignored():
    rollouts = draw(600)
    rollouts[:, 7, 0] = 1e6
    assert Rank(rollouts[0, :, :3]).learn(rollouts).deviations[0] == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize("unit", [1e-12, 1e-7, 1e12])
def test_units_do_not_matter(unit):
    rollouts = draw(20) * np.float32(unit)
    np.testing.assert_allclose(Rank(rollouts[0, :, :3]).learn(rollouts).deviations, unit, rtol=0.1)


@pytest.mark.parametrize("count", [50, MAX_UPDATES])
def test_lasting_change_of_scale_is_followed(count):
    rank = Rank(np.zeros((1, 3))).learn(draw(10))
    rank.part[0] = count
    assert (rank.learn(draw(40) * 1e5).deviations > 0.5 * 1e5 * np.sqrt(10 / count)).all()


def test_rare_flags_and_rewards_count_in_full(caplog):
    rollouts = np.zeros((800, NUM_ROWS, 4), np.float32)
    rollouts[[3, 799], 0] = 1
    np.testing.assert_allclose(Rank(np.zeros((1, 3))).learn(rollouts).deviations, rollouts.std(), rtol=0.01)
    assert not caplog.messages


def test_forgetting_returns_keeps_the_moments_of_observations():
    rank = Rank(np.zeros((1, 3))).learn(draw(20) * 1000)
    rank.part[0] = MAX_UPDATES
    rank.normalization.forget_returns()
    np.testing.assert_allclose(rank.learn(draw(10)).deviations, [1000, 1000, 1000, 1], rtol=0.1)


def test_runs_of_earlier_releases_keep_their_epsilon():
    job = parse_job("", "test", {"environment.id": "CartPole-v1"})
    stored = parse_job(dump_as_0_1(job, "variance_epsilon"), "job.h5")
    rank = Rank(np.zeros((1, 3)), stored.learner.variance_epsilon).learn(draw(3) * 1e-9)
    np.testing.assert_allclose(rank.deviations[:3], 1e-4)
