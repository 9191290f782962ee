"""Conditions for resuming a run, and the settings that may change."""

import re
import shutil
from pathlib import Path

import pytest

from galampi.analysis.steps_and_times import num_updates
from galampi.errors import UserError
from galampi.job import load_job
from galampi.results import open_run
from galampi.training import train
from galampi.training.checkpoints.resume import describe_changes

BEFORE = load_job(None, {"environment.id": "CartPole-v1"})


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("gossip.method", "allreduce"),
        ("environment.id", "Acrobot-v1"),
        ("network.hidden_sizes", "[8]"),
        ("learner.gamma", "0.5"),
        ("seed", "7"),
        ("record.sketch_size", "64"),
    ],
)
def test_settings_that_define_the_results_cannot_change(key, value) -> None:
    now = load_job(None, {"environment.id": "CartPole-v1", key: value})
    with pytest.raises(UserError, match=rf"^run: {re.escape(key)} was .* start a new run with another --out$"):
        describe_changes(BEFORE, now, Path("run"))


def test_changed_settings_are_recorded() -> None:
    now = load_job(None, {"environment.id": "CartPole-v1", "learner.learning_rate": "1e-4", "gossip.topology": "ring"})
    assert describe_changes(BEFORE, now, Path("run")) == (
        "learner.learning_rate 0.0007 -> 0.0001; gossip.topology 'exponential' -> 'ring'"
    )
    assert describe_changes(BEFORE, BEFORE, Path("run")) == ""


def test_resume_may_record_fewer_and_more_updates(tmp_path) -> None:
    small = {"environment": {"id": "Pendulum-v1", "num_envs": 1}, "learner": {"preset": "a2c", "rollout_length": 5}}
    for last_update, every in ((2, 1), (12, 4), (14, 1)):
        job = load_job(None, small | {"total_env_steps": 5 * last_update, "record.every_updates": every})
        train(job, tmp_path, resume="auto", quiet=True)
    (rank,) = open_run(tmp_path).ranks
    assert rank.updates["update"].tolist() == [1, 2, 4, 8, 12, 13, 14]
    assert num_updates(rank) == 14


@pytest.mark.parametrize("resume", [False, True, "sometimes"])
def test_unknown_resume_mode_is_refused(tmp_path, resume) -> None:
    with pytest.raises(UserError, match=rf"^resume is {resume!r}; must be one of 'no', 'yes', 'auto', 'anew'$"):
        train(BEFORE, tmp_path / "run", resume=resume)
    assert not (tmp_path / "run").exists()


def test_run_cannot_start_anew_with_its_own_policy(tmp_path) -> None:
    with pytest.raises(UserError, match="cannot start from the policy of the same run; choose another --out"):
        train(BEFORE, tmp_path / "run", resume="anew", origin=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_resume_says_where_it_continues_and_what_was_lost(tmp_path, caplog) -> None:
    job = {
        "environment.id": "Pendulum-v1",
        "environment.num_envs": 2,
        "learner": {"preset": "a2c", "rollout_length": 5},
    }
    out, _ = train(load_job(None, job | {"total_env_steps": 100}), tmp_path / "run", quiet=True)
    shutil.copytree(out / "checkpoint", tmp_path / "saved")
    train(load_job(None, job | {"total_env_steps": 130}), out, resume="yes", quiet=True)
    # The state after a kill: the rows go further than the checkpoints.
    shutil.copytree(tmp_path / "saved", out / "checkpoint", dirs_exist_ok=True)
    caplog.set_level("INFO")
    train(load_job(None, job | {"total_env_steps": 200}), out, resume="yes", quiet=True)
    assert "continuing from env step 100; 30 env steps after the checkpoints were lost" in caplog.messages
