"""The model learner on one rank: what it learns, how it tests its model, and what it takes from other runs."""

import logging

import numpy as np
import pytest
from support.commands import newest_checkpoint, run_here
from support.model_envs import Cliff, Heater, heater_job, mean_return, timid
from support.replay_envs import Design

import galampi
from galampi.analysis.diagnosis import read_forecasts
from galampi.errors import UserError

CORRECTS = {"environment__controller": "support.model_envs:timid", "environment__controller_authority": 1.0}
WITHOUT_LEARNING = mean_return(timid)


def train(out, settings, **arguments):
    return galampi.train(galampi.load_job(None, settings), out, quiet=True, **arguments)[0]


def return_of(out, **arguments):
    return mean_return(galampi.load_policy(out), **arguments)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return train(tmp_path_factory.mktemp("model") / "run", heater_job(**CORRECTS))


@pytest.mark.promise
def test_correction_removes_most_of_the_cost_of_a_controller(trained):
    assert return_of(trained) > 0.3 * WITHOUT_LEARNING


@pytest.mark.more
def test_policy_learns_without_a_controller(tmp_path):
    assert return_of(train(tmp_path, heater_job())) > 0.3 * WITHOUT_LEARNING


def test_policy_stays_the_controller_while_only_the_model_learns(tmp_path, caplog):
    with caplog.at_level(logging.INFO):
        out = train(tmp_path, heater_job(learner__warm_up_steps=100, total_env_steps=80, **CORRECTS))
    assert "nothing is learnt" in caplog.text
    assert "no optimizer step has changed the policy" in caplog.text and "learner.warm_up_steps" in caplog.text
    assert newest_checkpoint(out, 0)["learner"]["num_steps"] > 10
    assert return_of(out) == pytest.approx(WITHOUT_LEARNING)


@pytest.mark.more
def test_policy_gives_up_reward_to_avoid_a_termination(tmp_path):
    out = train(tmp_path, heater_job(environment__id="support.model_envs:Cliff", total_env_steps=800))
    half, full = (mean_return(lambda *_, valve=valve: [valve], Cliff) for valve in (0.5, 1.0))
    assert return_of(out, plant=Cliff) > 1.1 * half > full


@pytest.mark.more
def test_design_is_optimised_with_a_constant_observation(tmp_path):
    out = train(tmp_path, heater_job(environment__id="support.replay_envs:Design", learner__noise_duration=1))
    np.testing.assert_allclose(galampi.load_policy(out)(np.float32([3])), Design.BEST, atol=0.15)


@pytest.mark.more
@pytest.mark.parametrize(
    "kwargs", [{"unit": 1e-4, "zero": 1e-3}, {"unit": 1e5}, {"factor": 1e-5}, {"constant": 100}, {"valve": 1e3}]
)
def test_units_change_nothing(tmp_path, kwargs):
    def openings(name, **units):
        # Rounding errors grow once SOAP has chosen its first bases, after 20 steps.
        short = {"total_env_steps": 84, "learner__warm_up_steps": 12, "learner__learning_rate_schedule": "constant"}
        policy, plant = galampi.load_policy(train(tmp_path / name, heater_job(kwargs=units, **short))), Heater(**units)
        return np.array([policy(plant.reset(seed=seed)[0])[0] / plant.valve - 0.5 for seed in range(10)])

    plain = openings("plain")
    np.testing.assert_allclose(openings("changed", **kwargs), plain, atol=0.05 * np.abs(plain).max())
    assert np.abs(plain).max() > 0.02


def test_forecasts_are_of_stored_steps_and_beat_no_change(trained):
    forecasts, rows = read_forecasts(galampi.open_run(trained)), galampi.open_run(trained).transitions()
    assert forecasts.names == ["observation[0]"]  # The target never changes, and the controller's action is given.
    assert np.isin(forecasts.measured[-1, 1:11, 0], rows["next_observation"][:, 0]).all()
    assert np.isnan(forecasts.measured[:, 11:]).all()
    assert forecasts.errors.max() < 0.5 and "the model predicts the plant" in forecasts.describe()


@pytest.mark.more
def test_model_that_predicts_nothing_is_named(tmp_path):
    """With so few steps the model learns them by heart, so a test on those steps would praise it."""
    few = {"total_env_steps": 120, "learner__replay_ratio": 2, "learner__learning_starts": 20}
    out = train(tmp_path, heater_job(environment__id="support.model_envs:Wanderer", **few))
    assert "the model does not predict the plant" in read_forecasts(galampi.open_run(out)).describe()


@pytest.mark.more
def test_resume_continues_with_the_model_and_the_transitions(tmp_path):
    train(tmp_path, heater_job(**CORRECTS), callback=lambda progress: progress.env_steps >= 200 and progress.stop())
    before = newest_checkpoint(tmp_path, 0)["learner"]["num_measured"]
    train(tmp_path, heater_job(**CORRECTS), resume="yes")
    assert before + 90 < newest_checkpoint(tmp_path, 0)["learner"]["num_measured"]
    assert galampi.open_run(tmp_path).ranks[0].updates["buffer_transitions"][-1] >= 500
    assert return_of(tmp_path) > 0.3 * WITHOUT_LEARNING


@pytest.mark.more
def test_each_learner_takes_the_transitions_of_the_other(trained, tmp_path):
    shared = {key: value for key, value in heater_job(**CORRECTS).items() if not key.startswith("learner.")}
    replay = {"learner.preset": "replay", "learner.replay_ratio": 0.05, "learner.transitions_from": str(trained)}
    first = train(tmp_path / "replay", shared | replay | {"total_env_steps": 10})
    second = train(tmp_path / "model", heater_job(learner__transitions_from=str(first), total_env_steps=1, **CORRECTS))
    assert galampi.open_run(second).ranks[0].updates["buffer_transitions"][-1] > 510
    assert return_of(second) > 0.3 * WITHOUT_LEARNING


def test_first_steps_keep_the_policy_of_another_run(trained, tmp_path):
    out = train(tmp_path, heater_job(total_env_steps=160, seed=5, **CORRECTS), origin=trained)
    assert return_of(out) > 1.2 * return_of(trained)


@pytest.mark.more
def test_policy_does_not_need_the_keys_of_the_model(tmp_path):
    privileged = {"environment__id": "support.replay_envs:Privileged", "network__critic_keys": ["truth"]}
    policy = galampi.load_policy(train(tmp_path, heater_job(**privileged)))
    low, high = (policy({"probe": np.float32([x])})[0] for x in (-0.8, 0.8))
    assert low < 3.2 and high > 4.8


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"environment__id": "CartPole-v1"}, "has discrete actions"),
        ({"learner__critic_width": 32}, "it is a setting of the replay learner"),
    ],
)
def test_refusal_is_one_line(tmp_path, changes, message):
    with pytest.raises(UserError, match=message):
        train(tmp_path, heater_job(**changes))


@pytest.mark.more
def test_commands_take_the_run_and_the_report_shows_the_forecasts(trained, tmp_path):
    assert "better" in run_here("evaluate", trained, "--greedy", "--episodes", 10)
    assert "the model predicts the plant" in run_here("report", trained, "--out", tmp_path / "report")
    assert (tmp_path / "report/figures/job1-forecast-errors.png").exists()
    assert "Predicted and measured: observation[0]" in (tmp_path / "report/index.html").read_text()
    run_here("export", trained, "--policy", tmp_path / "policy.onnx")
    assert (tmp_path / "policy.onnx").exists()
