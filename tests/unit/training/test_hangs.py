"""`max_time_s` ends the waits for a simulator outside the training loop."""

import pytest

import galampi
from galampi.errors import UserError

pytestmark = pytest.mark.more

JOB = {"environment.id": "support.pitfall_envs:Level", "environment.num_envs": 2, "total_env_steps": 100}
EVALUATED = {"environment.kwargs": {"level": 0}, "evaluation.every_env_steps": 50, "max_time_s": 2}


def test_hang_in_the_timing_steps_ends_the_start(tmp_path, monkeypatch):
    monkeypatch.setattr("galampi.environments.watchdog._MIN_OVERDUE_S", 0.1)
    job = galampi.load_job(None, JOB | {"environment.kwargs": {"level": 99}, "max_time_s": 1})
    with pytest.raises(UserError, match=r"step 2 of episode \d: the step has not returned after .*max_time_s is 1"):
        galampi.train(job, tmp_path / "run", quiet=True)


def test_hang_in_an_evaluation_ends_at_max_time(tmp_path, caplog):
    job = galampi.load_job(None, JOB | EVALUATED | {"evaluation.kwargs": {"level": 99}})
    assert galampi.train(job, tmp_path / "run", quiet=True)[1].status == "finished"
    assert "max_time_s is reached; the last policy is not evaluated" in caplog.text


@pytest.mark.slow
def test_hang_in_the_trial_step_of_evaluations_ends_the_start(tmp_path):
    job = galampi.load_job(None, JOB | EVALUATED | {"evaluation.kwargs": {"level": 99, "hangs_in": 1}})
    with pytest.raises(UserError, match=r"^evaluation: .* the step has not returned after .*max_time_s is 2"):
        galampi.train(job, tmp_path / "run", quiet=True)
