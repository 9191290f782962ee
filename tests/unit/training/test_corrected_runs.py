"""Runs whose policy corrects `environment.controller`."""

import numpy as np
import pytest
from support.commands import run_here
from support.controlled_envs import Tank

from galampi import load_job, load_policy, open_run, train
from galampi.errors import UserError

pytestmark = pytest.mark.more
MODULE = "support.controlled_envs"


def job_of(total_env_steps, learner, **environment):
    environment = {"id": f"{MODULE}:Tank", "num_envs": 4, "own_process": False, **environment}
    return load_job(None, {"environment": environment, "learner": learner, "total_env_steps": total_env_steps})


@pytest.mark.parametrize("preset", ["a2c", "ppo", "ppo-soap", "replay"])
def test_every_learner_adds_what_the_controller_lacks(tmp_path, preset):
    # The tank stays below its target even with the largest correction.
    learner = {"learning_starts": 32} if preset == "replay" else {"rollout_length": 8}
    train(job_of(400, {"preset": preset, **learner}, controller=f"{MODULE}:trickle"), tmp_path / "run", quiet=True)
    policy = load_policy(tmp_path / "run", env=Tank())
    assert 0.5 < np.mean([policy([level]) for level in (3.5, 4.0, 4.5)]) <= 1.5


@pytest.mark.promise
def test_resume_keeps_the_controller_and_its_authority(tmp_path):
    out, learner = tmp_path / "run", {"preset": "a2c"}
    train(job_of(100, learner, controller=f"{MODULE}:Pi", controller_authority=0.125), out, quiet=True)
    for change in (
        {"controller": ""},
        {"controller": f"{MODULE}:trickle"},
        {"controller": f"{MODULE}:Pi", "controller_authority": 0.25},
    ):
        with pytest.raises(UserError, match=r"environment.controller\w* was .* it cannot change within a run"):
            train(job_of(200, learner, **change), out, resume="yes", quiet=True)
    train(job_of(200, learner), out, resume="yes", quiet=True)
    run = open_run(out)
    assert run.ranks[0].updates["env_steps"][-1] >= 200
    assert f'controller = "{MODULE}:Pi"\ncontroller_authority = 0.125' in run.job_toml
    assert f"{MODULE}:Pi" in run_here("evaluate", out, "--episodes", 2)
    run_here("verify", out / "evaluation.h5")


def test_run_from_a_policy_keeps_its_controller_and_authority(tmp_path):
    learner, pi = {"preset": "a2c"}, {"controller": f"{MODULE}:Pi"}
    train(job_of(100, learner, controller_authority=0.125, **pi), tmp_path / "first", quiet=True)
    train(job_of(100, learner), tmp_path / "second", origin=tmp_path / "first", quiet=True)
    assert f'controller = "{MODULE}:Pi"\ncontroller_authority = 0.125' in open_run(tmp_path / "second").job_toml
    with pytest.raises(UserError, match=r"controller_authority is 0.125; this job's is 0.5"):
        train(job_of(100, learner, controller_authority=0.5, **pi), tmp_path / "third", origin=tmp_path / "first")
