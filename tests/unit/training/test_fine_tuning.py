"""A run that starts from a good policy keeps it while its learner is new, and then improves it."""

import numpy as np
import pytest
from support.commands import newest_checkpoint
from support.replay_envs import aim_job, aiming_error, greedy_actions

import galampi
from galampi.errors import UserError
from galampi.policies.stored_policy import find_policy

PPO = {key: value for key, value in aim_job().items() if not key.startswith("learner.")}
OWN = {key: value for key, value in aim_job().items() if key != "learner.critic_width"}


def train(out, settings, **arguments):
    return galampi.train(galampi.load_job(None, settings), out, quiet=True, **arguments)[0]


@pytest.fixture(scope="module")
def origin(tmp_path_factory):
    return train(tmp_path_factory.mktemp("origin") / "run", aim_job(total_env_steps=400))


@pytest.mark.more
@pytest.mark.parametrize(
    "settings",
    [
        aim_job(total_env_steps=80),
        OWN | {"learner.preset": "support.own_learners:Delayed", "total_env_steps": 60},
        PPO | {"learner.learning_rate": 0.1, "learner.initial_action_std": 0.02, "total_env_steps": 128},
    ],
    ids=["replay", "own", "ppo"],
)
def test_first_steps_keep_the_policy(origin, tmp_path, settings):
    before, after = (
        greedy_actions(galampi.load_policy(run)) for run in (origin, train(tmp_path, settings, origin=origin))
    )
    assert 0 < np.abs(after - before).mean() < 0.15


@pytest.mark.more
def test_policy_adapts_to_a_changed_task(origin, tmp_path):
    # The probe now reads 0.25 too much, so the old policy aims 0.5 too high.
    old = galampi.load_policy(origin)
    new = galampi.load_policy(train(tmp_path, aim_job(kwargs={"zero": 0.25}, total_env_steps=600), origin=origin))
    assert aiming_error(lambda x: new(x + 0.25)) < 0.25 < 0.4 < aiming_error(lambda x: old(x + 0.25))


@pytest.mark.more
def test_observations_with_another_unit_are_normalised_anew(origin, tmp_path):
    new = galampi.load_policy(
        train(tmp_path, aim_job(kwargs={"unit": 100.0}, learner__learning_starts=32), origin=origin)
    )
    assert aiming_error(lambda x: new(100 * x)) < 0.5


def test_resume_keeps_the_first_policy_and_its_statistics(origin, tmp_path):
    train(tmp_path, aim_job(), origin=origin)
    train(tmp_path, aim_job(total_env_steps=60), resume="yes")
    first, z = newest_checkpoint(tmp_path, 0)["learner"]["origin"], find_policy(origin).z
    np.testing.assert_array_equal(first, z[: len(first)])
    np.testing.assert_array_equal(find_policy(tmp_path).z[-12:-6], z[-12:-6])


PENDULUM = {"environment.id": "Pendulum-v1", "environment.num_envs": 2, "total_env_steps": 16}


def test_unscaled_actions_stay_unscaled(tmp_path):
    first = train(tmp_path / "first", PENDULUM | {"environment.scale_actions": False})
    second = train(tmp_path / "second", PENDULUM | {"learner.learning_rate": 1e-12}, origin=first)
    before, after = (galampi.load_policy(run)([1.0, 0.0, 0.5]) for run in (first, second))
    assert before != 0 and after == pytest.approx(before, rel=0.2)
    with pytest.raises(UserError, match=r"its environment.scale_actions is False; this job's is True"):
        train(tmp_path / "third", PENDULUM | {"environment.scale_actions": True}, origin=first)
