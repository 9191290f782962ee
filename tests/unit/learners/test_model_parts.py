"""The model learner's states, predicted steps and noise, against what happened in a real run."""

import numpy as np
import pytest
import torch
from support.model_envs import heater_job

import galampi
from galampi.learners.model.learner import ModelLearner
from galampi.learners.model.losses import fit, imagine
from galampi.learning.actions.correlated_noise import CorrelatedNoise


@pytest.fixture(scope="module")
def learner(tmp_path_factory):
    """A learner whose controller is often at its bounds."""
    controller = {"environment__controller": "support.model_envs:timid", "environment__controller_kwargs": {"gain": 6}}
    job = galampi.load_job(None, heater_job(total_env_steps=100, environment__controller_authority=1.0, **controller))
    learners, minibatches = [], ModelLearner.minibatches
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ModelLearner, "minibatches", lambda self, rows: learners.append(self) or minibatches(self, rows))
        galampi.train(job, tmp_path_factory.mktemp("parts") / "run", quiet=True)
    return learners[0]


def test_steps_hold_the_part_of_a_correction_that_moved_the_valve(learner):
    batch = learner.experience.buffer.sample(64)
    (temperature, _, controller), (change, _, _, correction) = batch.observations.T, batch.steps.T
    valve = controller + 0.5 * correction
    np.testing.assert_allclose(0.3 * (valve - temperature), change, atol=1e-6)
    assert np.isclose(valve, 0).any() or np.isclose(valve, 1).any()


def test_advancing_a_state_by_its_step_gives_the_next_stored_state(learner):
    units = learner._means.units()
    real = units.scale(learner.experience.buffer.sample(64))
    advanced, follows = units.advance(real.states, real.changes, real.actions)[:-1], real.valid[1:].bool()
    torch.testing.assert_close(advanced[follows], real.states[1:][follows], atol=1e-4, rtol=1e-4)
    assert follows.any() and not follows.all()


def test_stored_actions_repeat_the_stored_states_however_wrong_the_model_is(learner):
    batch, units = learner.experience.buffer.sample(64), learner._means.units()
    real, actions = units.scale(batch), iter(torch.from_numpy(batch.steps[..., -1:].copy()))
    missed = fit(learner._model, units, real, 1)
    imagined = imagine(learner._model, units, lambda states: next(actions), real, missed, learner._settings)
    valid = real.valid.bool()
    torch.testing.assert_close(imagined.states[:-1][valid], real.states[valid], atol=1e-3, rtol=1e-3)
    assert missed.missed_changes.abs().max() > 0.1


def test_noise_keeps_its_direction_and_comes_in_many_sizes():
    generator = torch.Generator().manual_seed(0)
    plain, ranged = (CorrelatedNoise(8, size_range, (500, 2), generator) for size_range in (1, 32))
    values, sized = (np.array([each.draw() for _ in range(600)])[300:] for each in (plain, ranged))
    assert values.std() == pytest.approx(1, abs=0.03)
    assert np.mean(values[8:] * values[:-8]) == pytest.approx((7 / 8) ** 8, abs=0.03)
    assert np.log(np.abs(values)).mean() - np.log(np.abs(sized)).mean() == pytest.approx(np.log(32) / 2, abs=0.1)
