"""The best policy so far, and the episodes by which policies are judged."""

import errno
from unittest.mock import Mock

import numpy as np
import pytest

from galampi.errors import UserError
from galampi.learning.rollouts.rollout import Episode
from galampi.policies.stored_policy import BEST, checkpoint_path
from galampi.results.checkpoint import load_checkpoint, save_checkpoint
from galampi.training.monitor.best_by_training import TrainingEpisodes, TrainingRanking
from galampi.training.monitor.best_policy import BestPolicy, Candidate


def candidate(update=0, returns=()):
    counters = {"update": update, "env_steps": 1, "job_env_steps": 2, "time_s": 0.0}
    return Candidate(z=np.full(3, update, np.float32), constants=np.zeros(0), returns=list(returns), **counters)


def keep(out, update, mean_return, *, is_full=True):
    """Compare a candidate, as after a resume, and return the update of the best policy."""
    best = BestPolicy(out)
    TrainingRanking(best).compare(candidate(update, [mean_return]), is_full=is_full, score=mean_return)
    best.save()
    return load_checkpoint(checkpoint_path(out, 0, BEST))["learner"]["z"][0]


def test_newest_policy_with_the_best_mean_return_is_kept(tmp_path) -> None:
    assert [keep(tmp_path, *each) for each in enumerate([1.0, 5.0, 3.0, 5.0, np.nan])] == [0, 1, 1, 3, 3]


def test_few_lucky_episodes_and_other_criteria_do_not_stay_best(tmp_path) -> None:
    assert keep(tmp_path, 1, 9.0, is_full=False) == 1
    assert keep(tmp_path, 2, 5.0) == 2
    assert keep(tmp_path, 3, 9.0, is_full=False) == 2
    path = checkpoint_path(tmp_path, 0, BEST)
    save_checkpoint(path, load_checkpoint(path) | {"criterion": "held-out levels"})
    assert keep(tmp_path, 4, 1.0) == 4


def test_damaged_best_policy_is_replaced(tmp_path) -> None:
    path = checkpoint_path(tmp_path, 0, BEST)
    path.parent.mkdir(parents=True)
    path.write_bytes(b"damaged")
    assert keep(tmp_path, 1, 1.0) == 1
    assert path.with_suffix(".h5.damaged").read_bytes() == b"damaged"


def test_passing_read_error_does_not_cost_the_best_policy(tmp_path, monkeypatch) -> None:
    keep(tmp_path, 1, 5.0)
    with monkeypatch.context() as patch:
        patch.setattr("os.open", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        with pytest.raises(UserError, match="cannot be read: Input/output error"):
            BestPolicy(tmp_path)
    assert keep(tmp_path, 2, 1.0) == 1


def test_score_of_sampled_evaluations_stays_when_they_are_turned_off(tmp_path) -> None:
    best = BestPolicy(tmp_path)
    best.keep(candidate(1, [5.0, 7.0]), criterion="sample [] 1 x 4")
    best.save()
    assert [keep(tmp_path, 2, 5.0), keep(tmp_path, 3, 7.0)] == [1, 3]


def test_file_of_an_interrupted_save_is_removed(tmp_path) -> None:
    keep(tmp_path, 1, 5.0)
    checkpoint_path(tmp_path, 0, BEST).with_suffix(".h5.part").touch()
    assert keep(tmp_path, 2, 1.0) == 1
    assert not list(tmp_path.rglob("*.part"))


def judge(num_envs, draw, num_steps):
    """Yield full judgements of simulators whose episodes `draw(step, simulator)` gives, as return and length."""
    training = TrainingEpisodes([0] * num_envs)
    running = [draw(0, simulator) for simulator in range(num_envs)]
    ends = np.array([length for _, length in running])
    for step in range(1, num_steps):
        ended = [Episode(*running[i], i, {}) for i in np.flatnonzero(ends == step)]
        for episode in ended:
            running[episode.simulator] = _, length = draw(step, episode.simulator)
            ends[episode.simulator] += length
        judged = training.advance(ended, lambda step=step: candidate(step))
        yield from (each for each in judged if len(each.returns) == training.num_needed)


@pytest.mark.parametrize("num_envs", [16, 1024])
@pytest.mark.parametrize(("success_steps", "failure_steps"), [(5, 200), (200, 5)])
def test_length_of_episodes_does_not_bias_the_judgement(num_envs, success_steps, failure_steps) -> None:
    random = np.random.default_rng(0)

    def draw(step, simulator):
        return (1.0, success_steps) if random.random() < 0.7 else (0.0, failure_steps)

    judged = list(judge(num_envs, draw, 3000))
    assert len(judged) > 5
    standard_error = np.sqrt(0.7 * 0.3 / len(judged[0].returns))
    assert max(abs(each.mean_return - 0.7) for each in judged) < 4 * standard_error


def test_policy_that_has_collapsed_gets_no_credit_for_earlier_episodes() -> None:
    judged = list(judge(16, lambda step, simulator: (1.0, 5) if step < 100 else (0.0, 200), 1000))
    assert 90 <= max(each.update for each in judged if each.mean_return == 1) < 100


def test_endless_episode_does_not_stop_the_judgements() -> None:
    judged = judge(4, lambda step, simulator: (1.0, 10**9 if step and not simulator else 2), 500)
    assert max(each.update for each in judged) > 490


def test_last_policy_has_its_own_mean_return_and_replaces_the_best_of_an_earlier_release(tmp_path) -> None:
    path = checkpoint_path(tmp_path, 0, BEST)
    save_checkpoint(path, {"mean_return": 5.0})
    last = Candidate(
        z=np.ones(1), constants=np.ones(0), update=9, env_steps=9, job_env_steps=9, time_s=9, returns=[4.0]
    )
    best = BestPolicy(tmp_path)
    TrainingRanking(best).compare_last(last, 4.0, recent=[6.0, 7.0])
    best.save()
    assert (load_checkpoint(path)["mean_return"], load_checkpoint(path)["score"]) == (4, 5)
