"""What a resume does to rollouts and to running episodes."""

import numpy as np
import pytest

from galampi import load_job, open_run, train
from galampi.job import parse_job

WAKE = {"id": "support.failing_envs:Wake", "num_envs": 1, "own_process": False}


@pytest.mark.more
@pytest.mark.parametrize("is_from_stored_text", [False, True])
@pytest.mark.parametrize(
    ("changes", "rows"),
    [
        ({}, 8),
        ({"learner.rollout_length": 4}, 4),
        ({"learner.rollout_length": 2}, 2),
        ({"environment.num_envs": 8}, 64),
    ],
)
def test_grown_rollouts_keep_their_length_unless_one_is_given(tmp_path, changes, rows, is_from_stored_text):
    learner = {"preset": "a2c", "rollout_length": 2, "rollout_doublings": 2}
    train(load_job(None, {"environment": WAKE, "learner": learner, "total_env_steps": 136}), tmp_path, quiet=True)
    changes = changes | {"total_env_steps": 136 + 2 * rows}
    job = load_job(None, {"environment": WAKE} | changes)
    if is_from_stored_text:
        job = parse_job(open_run(tmp_path).job_toml, "job.h5", changes)
    train(job, tmp_path, resume="yes", quiet=True)
    assert np.diff(open_run(tmp_path).ranks[0].updates["env_steps"])[-3:].tolist() == [8, rows, rows]


@pytest.mark.more
def test_resume_warns_if_no_episode_has_ended_since_the_last_start(tmp_path, caplog):
    environment, warned = WAKE | {"max_episode_steps": 20}, []
    for env_steps in (30, 45, 70, 71):
        caplog.clear()
        job = load_job(None, {"environment": environment, "learner.preset": "a2c", "total_env_steps": env_steps})
        train(job, tmp_path, resume="auto", quiet=True)
        warned.append("a resume drops running episodes" in caplog.text)
    assert warned == [False, False, True, False]


def test_learning_rate_warms_up_again_after_a_resume(tmp_path):
    learner = {"preset": "a2c", "rollout_length": 2, "rollout_doublings": 0, "warm_up_updates": 4}
    for env_steps in (12, 24):
        job = load_job(None, {"environment": WAKE, "learner": learner, "total_env_steps": env_steps})
        train(job, tmp_path, resume="auto", quiet=True)
    rates = open_run(tmp_path).ranks[0].updates["learning_rate"]
    assert rates / rates.max() == pytest.approx(2 * [0.25, 0.5, 0.75, 1, 1, 1])
