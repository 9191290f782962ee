"""The policy and its baselines play the same, different episodes, and none disturbs another."""

import numpy as np
import pytest
from support.commands import run_here

import galampi
from galampi.analysis.baselines import verdicts
from galampi.errors import UserError
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy
from galampi.results.evaluation import load_evaluation

OWN, OTHER = "support.leaky:", "support.controlled_envs:"
more = pytest.mark.more


def store_run(store, name, folder="run", **environment):
    settings = {"num_envs": 4, "own_process": False, "vectorization": "sync"} | environment
    run = store(name if ":" in name else OWN + name, settings={f"environment.{k}": v for k, v in settings.items()})
    return run.rename(run.with_name(folder))


def compare(run, *against, num_episodes=6):
    settings = {"num_episodes": num_episodes, "ways": ["greedy"], "against": list(map(str, against))}
    evaluate(find_policy(run), run / "evaluation.h5", **settings)
    return load_evaluation(run / "evaluation.h5").comparison


@pytest.mark.parametrize(
    ("name", "environment", "days"),
    [
        ("Days", {}, [1, 2, 3, 4, 5, 6]),
        ("Days", {"kwargs": {"bad_day": 2}}, [1, 3, 4, 5, 6]),
        ("Days", {"kwargs": {"number": "{simulator}"}}, [1, 2, 3, 4, 5, 6]),
        ("ManyDays", {}, [1, 2, 3, 4, 5, 6]),
        pytest.param(
            "Days",
            {"own_process": True, "vectorization": "auto", "kwargs": {"bad_day": 4}},
            [1, 2, 3, 5, 6],
            marks=more,
        ),
    ],
)
def test_episodes_go_through_the_data_of_the_environment(store, name, environment, days):
    run = store_run(store, name, **environment)
    policy, zero, picky = compare(run, "zero", f"{OWN}not_on_day_1")
    assert policy.episodes["return"].tolist() == zero.episodes["return"].tolist() == days
    assert picky.episodes["return"].tolist() == days[1:]
    assert "The policy fails less often" in verdicts([policy, picky])[picky.name]
    noise = [np.random.default_rng(int(seed)).uniform() for seed in picky.episodes["seed"]]
    assert picky.episodes["info: noise, last step"].tolist() == noise
    run_here("verify", run)


@pytest.mark.parametrize("kwargs", [{"at": "end"}, {"needs_action": True}])
def test_memory_is_found_at_the_end_of_an_episode_and_if_steps_fail(store, kwargs):
    for each in compare(store_run(store, "Days", kwargs=kwargs), "random"):
        assert each.episodes["return"].tolist() == [1, 2, 3, 4, 5, 6]


@more
def test_evaluation_during_training_goes_through_the_data(tmp_path):
    settings = {"environment.id": f"{OWN}Days", "environment.num_envs": 2, "learner.preset": "a2c"}
    settings |= {"total_env_steps": 60, "evaluation.every_env_steps": 60, "evaluation.num_episodes": 5}
    run, _ = galampi.train(galampi.load_job(None, settings), tmp_path / "run", quiet=True)
    assert galampi.open_run(run).ranks[0].evaluations["mean_return"].tolist() == [3]


def test_controller_disturbs_neither_itself_nor_the_plant(store):
    run = store_run(store, "Tank")
    policy, clean = compare(run, f"{OWN}Pi")
    beside_leaky, leaky = compare(run, f"{OWN}leaky_pi")
    np.testing.assert_array_equal(beside_leaky.episodes["return"], policy.episodes["return"])
    np.testing.assert_allclose(leaky.episodes["return"], clean.episodes["return"], rtol=1e-6)
    np.testing.assert_array_equal(*(each.episodes["info: inflow, last step"] for each in (leaky, policy)))


def test_episodes_are_played_again_if_shared_state_shows_late(store, caplog):
    _, clean, shared = compare(store_run(store, f"{OTHER}Tank"), f"{OTHER}Windup", f"{OTHER}shared_windup")
    np.testing.assert_array_equal(shared.episodes["return"], clean.episodes["return"])
    assert caplog.text.count("keeps state between episodes") == 1


def test_controllers_get_their_arguments_from_the_job_and_from_against(store):
    run = store_run(store, f"{OTHER}Tank", controller=f"{OTHER}Constant", controller_kwargs={"inflows": [1, 2]})
    against = [f"{OTHER}Constant{{inflows=[4]}}", f"{OTHER}constant {{ inflows = [2, 3] }}"]
    run_here("evaluate", run, "--greedy", "--episodes", 2, *(f"--against={each}" for each in against))
    _, *baselines = load_evaluation(run / "evaluation.h5").comparison
    assert [each.name for each in baselines] == [f'{OTHER}Constant {{ "inflows" = [1, 2] }}', *against]
    assert [each.mean("info: inflow, mean of steps") for each in baselines] == [3, 4, 5]


@pytest.mark.parametrize(
    ("table", "message"),
    [("{ gain = }", "must be module:Name { key = value, ... }"), ("{ kp = 1 }", "the arguments kp")],
)
def test_wrong_arguments_of_a_baseline_are_refused(store, table, message):
    with pytest.raises(UserError, match=message):
        compare(store_run(store, "Tank"), f"{OWN}Pi {table}")


def test_controller_without_an_action_fails_only_its_episode(store):
    _, infeasible, sound = compare(store_run(store, "Tank"), f"{OWN}Infeasible", f"{OWN}Pi", num_episodes=16)
    assert (infeasible.num_failed, infeasible.num_pairs, sound.num_failed) == (4, 12, 0)
    # The other episodes keep their inflow, although the failed ones draw fewer random numbers.
    np.testing.assert_array_equal(
        infeasible.episodes["return"], sound.episodes["return"][sound.episodes["seed"] % 4 > 0]
    )


def test_nan_in_the_info_leaves_out_only_its_step(store):
    _, zero = compare(store_run(store, "Tank"), "zero")
    assert (zero.mean("info: gauge, mean of steps"), zero.mean("info: gauge, last step")) == (2, 3)


def test_another_run_has_its_own_wrappers_but_our_rewards(store):
    other = store_run(store, "Tank", "other", wrappers=[f"{OWN}Millimetres"])
    shaped = store_run(store, "Tank", "shaped", wrappers=[f"{OWN}Cents"])
    itself, _ = compare(other, "zero")
    _, as_baseline, as_ours = compare(store_run(store, "Tank"), other, shaped)
    np.testing.assert_array_equal(as_baseline.episodes["return"], itself.episodes["return"])
    assert "its own wrappers" in as_baseline.caveat
    assert as_ours.difference == (0, 0, 0) and not as_ours.caveat


def test_controller_plays_alone_unasked_and_is_never_applied_twice(store):
    plain, run = store_run(store, "Tank", "plain"), store_run(store, "Tank", controller=f"{OWN}Pi")
    expected = compare(plain, f"{OWN}Pi", "zero", run)
    text = run_here("evaluate", run, "--greedy", "--episodes", 6, "--against", "zero", "--against", plain)
    policy, controller, zero, other = load_evaluation(run / "evaluation.h5").comparison
    for seen, right in zip((other, controller, zero, policy), expected, strict=True):
        np.testing.assert_array_equal(seen.episodes["return"], right.episodes["return"])
    assert 0 < abs(policy.first_episode["action"][0] - controller.first_episode["action"][0]) <= 0.25
    sentences = list(verdicts([policy, controller, zero, other]).values())
    assert text.split("\n\n")[1].splitlines() == sentences
    assert f"{OWN}Pi" not in run_here("evaluate", run, "--greedy", "--episodes", 1, "--against", "none")


@more
def test_interval_counts_games(store):
    policy, zero = compare(store_run(store, "support.games:Race", num_envs=6), "zero", num_episodes=12)
    games = (zero.episodes["return"] - policy.episodes["return"]).reshape(4, 3).mean(axis=1)
    assert games.std() > 0 and (zero.num_players, zero.num_pairs) == (3, 4)
    assert zero.difference[2] == pytest.approx(games.mean() + 3.1824 * games.std(ddof=1) / 2, rel=1e-3)


@more
def test_player_without_an_action_ends_the_game_for_all_who_remain(store):
    _, quitter = compare(store_run(store, "support.games:Race", num_envs=6), f"{OWN}quitter", num_episodes=12)
    assert quitter.num_failed == 8 and quitter.episodes["length"].tolist() == [1] * 4 and not quitter.num_pairs


@more
def test_episodes_are_played_again_if_shared_state_shows_late_in_a_worker(store):
    def returns(controller):
        environment = {"controller": OTHER + controller, "vectorization": "async", "num_workers": 2}
        run = store_run(store, f"{OTHER}Tank", controller, **environment)
        return [each.episodes["return"].tolist() for each in compare(run, "zero")]

    assert returns("shared_windup") == returns("Windup")
