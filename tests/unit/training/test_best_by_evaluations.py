"""The rule by which evaluations choose the best policy, on simulated returns."""

import math

import numpy as np
import pytest

from galampi import load_job
from galampi.analysis.confidence_intervals import RISK, Pairs, Played
from galampi.policies.stored_policy import BEST, checkpoint_path
from galampi.results.checkpoint import load_checkpoint, save_checkpoint
from galampi.training.monitor.best_by_evaluations import EvaluationRanking
from galampi.training.monitor.best_policy import BestPolicy, Candidate

JOBS = {n: load_job(None, {"evaluation": {"every_env_steps": 1, "num_episodes": n}}) for n in (1, 2, 3, 10)}
NAN = math.nan


def policy(update):
    """Return a candidate; that of update 0 is the controller."""
    z = np.full(2, update, np.float32)
    return Candidate(z=z, constants=np.zeros(0), update=update, job_env_steps=update, is_controller=not update)


def play_next(ranking, draw):
    """Play what the ranking asks for, with returns from `draw(update, episode)`; return the (update, episode) pairs."""
    if (play := ranking.next_play()) is None:
        return []
    update = 0 if play.policy.is_controller else play.policy.update
    episodes = range(play.first_episode, play.first_episode + play.num_episodes)
    play.played.returns += [draw(update, episode) for episode in episodes]
    play.played.lengths += [1] * len(episodes)
    return [(update, episode) for episode in episodes]


def challenge(ranking, update, draw):
    ranking.enter(policy(update))
    return [each for played in iter(lambda: play_next(ranking, draw), []) for each in played]


def share_replaced(folder, num_episodes, num_policies, draw, num_runs):
    """Return the share of runs that replace their controller. All returns also have a weather of deviation 100."""
    random, num_replaced = np.random.default_rng(0), 0
    for _ in range(num_runs):
        ranking, weather = (
            EvaluationRanking(BestPolicy(folder), JOBS[num_episodes], policy(0)),
            100 * random.normal(size=5000),
        )
        for update in range(1, num_policies + 1):
            challenge(ranking, update, lambda update, k, weather=weather: weather[k] + draw(random, update))
        num_replaced += not ranking.best.is_controller
    return num_replaced / num_runs


NO_GAIN = {
    "normal": lambda random, update: random.normal(),
    "two values": lambda random, update: float(random.random() < 0.5),
    "failures": lambda random, update: random.normal() if random.random() < 0.7 else NAN,
}


@pytest.mark.more
@pytest.mark.parametrize("noise", NO_GAIN)
@pytest.mark.parametrize(("num_episodes", "num_policies", "num_runs"), [(2, 10, 150), (10, 10, 150), (3, 100, 20)])
def test_equal_policies_rarely_replace_the_controller(tmp_path, noise, num_episodes, num_policies, num_runs):
    assert share_replaced(tmp_path, num_episodes, num_policies, NO_GAIN[noise], num_runs) <= 2 * RISK


@pytest.mark.parametrize("num_episodes", [1, 3, 10])
@pytest.mark.parametrize("failing_share", [0, 0.05])
def test_clear_gain_is_accepted(tmp_path, num_episodes, failing_share):
    def draw(random, update):
        return NAN if random.random() < failing_share else random.normal() + 4 * bool(update)

    assert share_replaced(tmp_path, num_episodes, 5, draw, 40) >= 0.95


@pytest.mark.parametrize(("gain", "update"), [(1e-3, 1), (1e-8, 0), (0, 0), (-1, 0)])
def test_deterministic_gain_counts_unless_it_is_rounding(tmp_path, gain, update):
    ranking = EvaluationRanking(BestPolicy(tmp_path), JOBS[1], policy(0))
    played = challenge(ranking, 1, lambda update, episode: -5 + gain * update)
    assert ranking.best.update == update and len(played) == (2 + 2 * 7 if update else 2)


@pytest.mark.parametrize("failing", [1, 12])
def test_policy_that_fails_where_the_controller_does_not_is_refused(tmp_path, failing):
    ranking = EvaluationRanking(BestPolicy(tmp_path), JOBS[10], policy(0))
    challenge(ranking, 1, lambda update, episode: NAN if update and episode == failing else update)
    assert ranking.best.is_controller


@pytest.mark.parametrize("period", [1, 2])
def test_policy_that_cures_the_failures_of_the_controller_is_accepted(tmp_path, period):
    ranking = EvaluationRanking(BestPolicy(tmp_path), JOBS[10], policy(0))
    challenge(ranking, 1, lambda update, episode: NAN if not update and episode % period == 0 else -5.0)
    assert ranking.best.update == 1


def test_episodes_in_which_both_fail_are_made_up_for(tmp_path):
    ranking = EvaluationRanking(BestPolicy(tmp_path), JOBS[10], policy(0))
    challenge(ranking, 1, lambda update, episode: NAN if episode % 2 else update)
    assert ranking.best.update == 1


def test_every_new_best_policy_must_beat_the_controller_on_episodes_of_its_own(tmp_path):
    ranking = EvaluationRanking(BestPolicy(tmp_path), JOBS[3], policy(0))

    def draw(update, episode):
        return -1 if update == 2 and episode >= 3 else update

    played, best = [], []
    for update in (1, 2, 3):
        played.append({episode for each, episode in challenge(ranking, update, draw) if each == update})
        best.append(ranking.best.update)
    assert best == [1, 1, 3]
    assert played[0] & played[1] == played[1] & played[2] == played[0] & played[2] == {0, 1, 2}
    assert len(played[1]) == 6  # It fell behind in the first round.


def test_failed_reset_of_one_policy_gives_no_pair():
    pairs = Pairs(Played([NAN, 3.0], [0, 1]), Played([-100.0, 4.0], [1, 1]))
    assert pairs.differences.tolist() == [-1] and pairs.num_more_failures == 0


def test_without_a_controller_the_newest_reliable_policy_with_the_highest_return_is_best(tmp_path):
    ranking, best = EvaluationRanking(BestPolicy(tmp_path), JOBS[2], None), []
    for update, returns in enumerate([(0, -90), (1, -92), (1, -91), (50, NAN), (2, -90)], 1):
        assert len(challenge(ranking, update, lambda _, episode, returns=returns: returns[episode])) == 2
        best.append(ranking.best.update)
    assert best == [1, 1, 3, 3, 5]


def test_best_policy_loses_its_place_only_if_it_cannot_play_twice(tmp_path):
    ranking, best = EvaluationRanking(BestPolicy(tmp_path), JOBS[2], None), []
    ranking.best = policy(1)
    for update in (2, 3):
        ranking.enter(policy(update))
        ranking.abandon(ranking.next_play())
        best.append(ranking.best.update)
    assert best == [1, 3]


def test_resume_after_every_round_plays_the_same_episodes(tmp_path):
    expected, played = (
        challenge(EvaluationRanking(BestPolicy(tmp_path), JOBS[3], policy(0)), 1, lambda update, episode: update),
        [],
    )
    ranking = EvaluationRanking(BestPolicy(tmp_path), JOBS[3], policy(0))
    ranking.enter(policy(1))
    while episodes := play_next(ranking, lambda update, episode: update):
        played += episodes
        ranking.save(len(played))
        ranking = EvaluationRanking(BestPolicy(tmp_path), JOBS[3], policy(0))
    assert played == expected and ranking.best.update == 1


def test_confirmed_policy_stays_on_other_ranks_but_not_on_another_task(tmp_path):
    ranking = EvaluationRanking(BestPolicy(tmp_path), JOBS[3], policy(0))
    challenge(ranking, 1, lambda update, episode: update)
    ranking.save(1)
    ranking = EvaluationRanking(BestPolicy(tmp_path), JOBS[3], policy(0), layout="other ranks")
    assert challenge(ranking, 2, lambda update, episode: -update)[:3] == [(1, 0), (1, 1), (1, 2)]
    assert ranking.best.update == 1
    job = load_job(None, {"evaluation": {"every_env_steps": 1, "kwargs": {"level": 2}}})
    ranking = EvaluationRanking(BestPolicy(tmp_path), job, policy(0))
    assert ranking.best.is_controller and ranking.challenger.update == 1


def test_best_policy_of_an_earlier_release_plays_again(tmp_path):
    path = checkpoint_path(tmp_path, 0, BEST)
    stored = {"criterion": "sample []", "mean_return": 99.0, "counters": {"update": 1, "env_steps": 1}}
    save_checkpoint(path, stored | {"learner": {"z": policy(1).z}})
    plain = EvaluationRanking(BestPolicy(tmp_path), JOBS[3], None)
    challenge(plain, 2, lambda update, episode: update)
    assert plain.best.update == 2
    EvaluationRanking(BestPolicy(tmp_path), JOBS[3], policy(0)).save(0)
    assert load_checkpoint(path)["is_controller"]
    assert EvaluationRanking(BestPolicy(tmp_path), JOBS[3], policy(0)).challenger.z.tolist() == [1, 1]
