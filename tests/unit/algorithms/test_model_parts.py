"""The model learner's states, predicted steps and noise, against what happened in a real run."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.model_envs import heater_job

import galampi
from galampi.algorithms.model.learner import ModelLearner
from galampi.algorithms.model.losses import fit, imagine
from galampi.algorithms.model.steps import Angles
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.learning.actions.sampler import CorrelatedNoise


@pytest.fixture(scope="module")
def learner(tmp_path_factory):
    """A learner whose controller is often at its bounds."""
    controller = {"environment__controller": "support.model_envs:timid", "environment__controller_kwargs": {"gain": 6}}
    settings = heater_job(total_env_steps=100, environment__controller_authority=1.0, **controller)
    return train_learner(settings, tmp_path_factory.mktemp("parts"))


def train_learner(settings, folder):
    job, learners, minibatches = galampi.load_job(None, settings), [], ModelLearner.minibatches
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ModelLearner, "minibatches", lambda self, rows: learners.append(self) or minibatches(self, rows))
        galampi.train(job, folder / "run", quiet=True)
    return learners[0]


@pytest.mark.more
def test_gradient_with_nan_ends_training_before_it_changes_a_parameter(learner):
    before = learner.parameters.copy()
    learner.gradient[:] = 0
    learner.gradient[0] = np.nan
    with pytest.raises(UserError, match=r"gradient is nan: training has diverged; learner.learning_rate \(0.01\)"):
        learner.apply_gradient(0.1)
    np.testing.assert_array_equal(learner.parameters, before)


def test_steps_hold_the_part_of_a_correction_that_moved_the_valve(learner):
    batch = learner.experience.buffer.sample(64)
    (temperature, _, controller), (change, _, _, correction) = batch.observations.T, batch.steps.T
    valve = controller + 0.5 * correction
    np.testing.assert_allclose(0.3 * (valve - temperature), change, atol=1e-6)
    assert np.isclose(valve, 0).any() or np.isclose(valve, 1).any()


@pytest.mark.more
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


@pytest.mark.more
def test_compass_turns_the_short_way_and_stays_within_its_bounds(tmp_path):
    settings = heater_job(total_env_steps=100, environment__id="support.model_envs:Compass")
    learner = train_learner(settings, tmp_path)
    batch, units = learner.experience.buffer.sample(64), learner._means.units()
    assert np.abs(np.diff(batch.observations, axis=0)).max() > 345
    assert np.abs(batch.steps[..., 0]).max() <= 15
    changes = torch.from_numpy(np.float32([[-10], [10]]) / units.change_sizes)
    states = units.states(np.float32([[3], [355]]), batch.traces[0, :2])
    headings = units.advance(states, changes, torch.zeros(2, 1))[:, 0].numpy()
    np.testing.assert_allclose(headings * units.observations.std + units.observations.mean, [353, 5], atol=1e-2)


@pytest.mark.parametrize(
    ("space", "values", "period"),
    [
        (gym.spaces.Box(-3, 3), [2.7, 2.8, 2.9, -2.9], 6),
        (gym.spaces.Box(0, 23, dtype=np.int64), [21, 22, 23, 0], 24 / 23),  # Encoded in [0, 1].
        (gym.spaces.Box(0, 23, dtype=np.uint8), [21, 22, 23, 0], 24),
        (gym.spaces.Box(0, 1), [0, 0, 0, 0.9, 0.9, 0], 0),  # A set point.
        (gym.spaces.Box(0, 1), [0.2, 0.1, 0, 0.9, 0.5], 0),
        (gym.spaces.Box(0, 1), [0.2, 0.1, 0, 5], 0),  # The bounds are wrong.
        (gym.spaces.Box(-np.inf, np.inf), [2, 1, 0, 359], 0),
    ],
)
def test_only_values_that_come_back_at_the_other_bound_are_angles(space, values, period):
    encoding = Encoding(space)
    angles = Angles(encoding)
    for change in np.diff(encoding.batch(np.array(values)[:, None]).astype(np.float32), axis=0):
        angles.count(change)
    assert angles.periods == pytest.approx([period])


def test_noise_keeps_its_direction_and_comes_in_many_sizes():
    generator = torch.Generator().manual_seed(0)
    plain, ranged = (CorrelatedNoise(8, size_range, (500, 2), generator) for size_range in (1, 32))
    values, sized = (np.array([each.draw() for _ in range(600)])[300:] for each in (plain, ranged))
    assert values.std() == pytest.approx(1, abs=0.03)
    assert np.mean(values[8:] * values[:-8]) == pytest.approx((7 / 8) ** 8, abs=0.03)
    assert np.log(np.abs(values)).mean() - np.log(np.abs(sized)).mean() == pytest.approx(np.log(32) / 2, abs=0.1)
