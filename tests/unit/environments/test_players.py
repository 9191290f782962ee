"""Games of PettingZoo: one row of the batch for each player."""

import numpy as np
import pytest

pytest.importorskip("pettingzoo")
import pettingzoo
from support.algorithms import SEEN
from support.games import Race
from support.learners import start_learner

import galampi
from galampi.environments.interference.check import separate_for_training
from galampi.errors import UserError
from galampi.job import load_job
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy
from galampi.policies.verify import verify

pytestmark = pytest.mark.more


def job_of(name="race", **settings):
    return load_job(None, {"environment.id": f"support.games:{name}", "learner.rollout_length": 8} | settings)


@pytest.mark.parametrize("name", ["race", "Race"])
def test_rows_of_players_who_have_left_are_not_learnt_from(name):
    _, collector = start_learner(job_of(name, **{"environment.num_envs": 6, "learner.normalize_returns": False}))
    rollout, episodes = collector.collect()
    # A game takes three steps, and one more to reset.
    valid, ends = np.tril(np.ones((3, 4), bool)).T, np.eye(4, 3, dtype=bool)
    np.testing.assert_array_equal(rollout.valid, np.tile(valid, (2, 2)))
    np.testing.assert_array_equal(rollout.terminated, np.tile(ends, (2, 2)))
    assert not rollout.rewards[~rollout.valid].any() and not collector.failures
    assert sorted((each.simulator % 3 + 1, each.length, each.numbers) for each in episodes) == [
        (length, length, {"time": length}) for length in (1, 2, 3) for _ in range(4)
    ]
    assert sum(each.episodic_return for each in episodes) == rollout.rewards.sum() > 0


def test_time_limit_truncates_the_players_that_are_left():
    _, collector = start_learner(job_of(**{"environment.num_envs": 3, "environment.max_episode_steps": 2}))
    rollout, _ = collector.collect()
    assert rollout.valid.sum(1).tolist() == [3, 2, 0] * 2 + [3, 2]
    assert rollout.truncated[1, 2] and not rollout.terminated[:, 2].any()


@pytest.mark.parametrize(("masks", "recurrent"), [("info", "none"), ("observation", "gru")])
@pytest.mark.promise
def test_masked_game_is_learnt_evaluated_and_played(tmp_path, masks, recurrent):
    settings = {"environment.kwargs": {"masks": masks}, "network.recurrent": recurrent, "total_env_steps": 1500}
    out, _ = galampi.train(job_of(**settings, **{"learner.num_minibatches": 2}), tmp_path / "run", quiet=True)
    run = galampi.open_run(out)
    assert not run.ranks[0].failures.num_rows and "num_envs = 18" in run.job_toml
    played = evaluate(find_policy(out), tmp_path / "evaluation.h5", num_episodes=20, ways=["greedy"])
    assert [episode.episodic_return for episode in played.episodes["greedy"]] == [1, 2, 3] * 7
    assert not verify(tmp_path / "evaluation.h5")[0].mismatches
    game = Race(masks)
    for policy in (galampi.load_policy(out), galampi.load_policy(out, env=game)):
        (observations, infos), total = game.reset(seed=1), 0
        while game.agents:
            actions = policy({agent: observations[agent] for agent in game.agents}, infos)
            observations, rewards, _, _, infos = game.step(actions)
            total += sum(rewards.values())
        assert total == 6


@pytest.mark.parametrize(
    ("name", "settings", "message"),
    [
        ("in_turns", {}, r"a game of turns \(AECEnv\); must be a ParallelEnv: name the game's parallel_env"),
        ("race", {"environment.kwargs": {"fault": "unequal"}}, r"Discrete\(3\) for 'c'; .* pad_observations_v0"),
        ("race", {"environment.kwargs": {"fault": "late"}}, "the agent 'a' joins after the reset"),
        ("race", {"environment.num_envs": 4}, "num_envs is 4; must be a multiple of the 3 agents .* such as 6"),
    ],
)
def test_unfit_game_is_refused(tmp_path, name, settings, message):
    with pytest.raises(UserError, match=message):
        galampi.train(job_of(name, **settings), tmp_path / "run", quiet=True)


def test_games_with_global_state_are_separated_and_then_equal_independent_ones():
    separated = separate_for_training(job_of("GlobalRace", **{"environment.num_envs": 6}), 1)
    independent = separate_for_training(job_of(environment={"num_envs": 6, "kwargs": {"masks": "info"}}), 1)
    assert (separated.environment.own_process, independent.environment.own_process) == (True, "auto")
    (rollout, episodes), expected = (start_learner(job)[1].collect() for job in (separated, independent))
    assert episodes == expected[1]
    for name in ("observations", "rewards", "valid", "terminated", "masks"):
        np.testing.assert_array_equal(getattr(rollout, name), getattr(expected[0], name))


@pytest.mark.parametrize("fault", ["exception", "crash", "hang"])
def test_game_in_its_own_process_restarts_alone(fault):
    kwargs, timeout_s = {"number": "{simulator}", "fault": fault}, 2 * (fault == "hang")
    environment = {"num_envs": 6, "own_process": True, "kwargs": kwargs, "step_timeout_s": timeout_s}
    _, collector = start_learner(job_of("GlobalRace", environment=environment, **{"learner.rollout_length": 4}))
    _, episodes = collector.collect()
    assert [failure.simulator for failure in collector.failures] == [3]
    assert sorted((each.simulator, each.length) for each in episodes) == [(0, 1), (1, 2), (2, 3), (3, 1), (3, 1)]


def test_spaces_of_a_game_are_seeded():
    first, second = (start_learner(job_of("Dice"))[1].collect()[1] for _ in range(2))
    assert first == second


def test_reward_for_a_player_who_has_left_is_refused():
    _, collector = start_learner(job_of("Dice", **{"environment.kwargs": {"late": 5}}))
    with pytest.raises(UserError, match="the agent 'a' gets a reward after its episode has ended"):
        collector.collect()


def test_objective_gets_the_infos_of_each_player():
    job = job_of(**{"environment.num_envs": 3, "learner.objective": "support.algorithms:Asking"})
    rollout, _ = start_learner(job)[1].collect()
    assert SEEN.pop().infos["time"].tolist() == [1, 1, 1, 2, 2, 3] * 2 and rollout.num_valid == 12


@pytest.mark.skipif(not hasattr(pettingzoo, "make"), reason="this PettingZoo has no registry")
@pytest.mark.parametrize("own_process", [False, True])
def test_game_is_found_in_the_registry_of_pettingzoo(own_process):
    environment = {"id": "mpe2:mpe/simple_spread-v4", "kwargs": {"max_cycles": 5}, "num_envs": 3}
    _, episodes = start_learner(job_of(environment=environment | {"own_process": own_process}))[1].collect()
    assert [episode.length for episode in episodes] == [5] * 3
