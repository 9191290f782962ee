"""Masks and `job_env_steps` are found in every layer of an environment; FIRE follows its setting."""

from contextlib import closing

import numpy as np
import pytest
from support.old_jobs import dump_as_0_1

from galampi.environments import make_simulators
from galampi.environments.make_env import make_environment
from galampi.errors import UserError
from galampi.job import EnvironmentSettings, load_job, parse_job, take_stored_settings

LEVEL, NEW_SETTINGS = "support.lab_envs:Level", ("detect_action_masks", "num_workers", "step_timeout_s", "press_fire")


def make(name, **settings):
    environment = EnvironmentSettings(id=f"support.lab_envs:{name}", num_envs=2, **settings)
    return closing(make_simulators(environment, seed=3, num_threads=1, life_ends_return=False))


def as_released(job):
    return parse_job(dump_as_0_1(job, *NEW_SETTINGS), "job.h5")


@pytest.mark.parametrize(
    ("name", "settings", "expected"),
    [
        ("Walk", {"wrappers": (LEVEL, "gymnasium.wrappers:RecordEpisodeStatistics")}, [50, 50]),
        ("Vector", {"kwargs": {"name": "Walk"}}, [0, 50]),
    ],
)
def test_job_env_steps_reach_every_layer(name, settings, expected):
    with make(name, **settings) as simulators:
        simulators.set_job_env_steps(50)
        assert simulators.reset()[:, :2].tolist() == [expected] * 2


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("MaskByMethod", {"wrappers": (LEVEL,), "max_episode_steps": 9}),
        ("MaskByMethod", {"num_workers": 2}),
        ("MaskByKey", {}),
        ("Vector", {"kwargs": {"name": "MaskByMethod"}}),
        ("Vector", {"kwargs": {"name": "MaskByKey", "mode": "SameStep"}}),
        (
            "Vector",
            {"kwargs": {"name": "Guarded", "mode": "Disabled"}, "wrappers": ("support.lab_envs:VectorMaskByMethod",)},
        ),
    ],
)
def test_masks_of_other_libraries_are_used(name, settings):
    with make(name, **settings) as simulators:
        simulators.reset()
        rewards = [simulators.step(simulators.masks.argmax(axis=1)).rewards for _ in range(11)]
    # One step may be a reset.
    assert np.sum(rewards, axis=0).min() >= 10


def test_mask_that_does_not_fit_is_refused(monkeypatch):
    monkeypatch.setattr("support.lab_envs.MaskByMethod.action_masks", lambda self: [1, 0])
    with make("MaskByMethod") as simulators, pytest.raises(UserError, match="a number for each of 3 choices"):
        simulators.reset()


@pytest.mark.parametrize("name", ["MaskByMethod", "MaskByKey"])
def test_released_runs_play_without_detected_masks(name):
    job = as_released(load_job(None, {"environment.id": f"support.lab_envs:{name}"}))
    with closing(make_simulators(job.environment, seed=3, num_threads=1, life_ends_return=False)) as simulators:
        simulators.reset()
        assert simulators.masks is None


def test_preset_machado_presses_no_fire_except_in_released_runs():
    job = load_job("pong-machado", {"environment.num_envs": 1})
    resumed = take_stored_settings(job, as_released(job))
    for environment, num_frames in ((job.environment, 0), (resumed.environment, 1)):
        with closing(make_simulators(environment, seed=3, num_threads=1, life_ends_return=False)) as vector:
            assert vector.games.reset(seed=3)[1]["episode_frame_number"][0] == num_frames
        with closing(make_environment(environment)) as single:
            single.reset(seed=3)
            assert single.unwrapped.ale.getEpisodeFrameNumber() == num_frames
