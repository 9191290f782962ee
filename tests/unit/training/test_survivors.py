"""The episodes that survive a policy neither reach the goal nor make it the best."""

import math
import time

import numpy as np
import pytest
from support.long_run_envs import Bolder

from galampi import load_job, open_run, train
from galampi.results.checkpoint import load_checkpoint
from galampi.training.monitor.best_policy import Candidate


def run(out, name="Gust", kwargs=None, callback=None, **settings):
    environment = {"id": f"support.long_run_envs:{name}", "num_envs": 4, "own_process": False, "kwargs": kwargs or {}}
    defaults = {"environment": environment, "learner.preset": "a2c", "total_env_steps": 600}
    outcome = train(load_job(None, defaults | settings), out, quiet=True, callback=callback)[1]
    return outcome, load_checkpoint(out / "kept/best/rank-0000.h5")


def test_failed_episode_counts_as_the_worst_of_the_others():
    counters = {"update": 0, "env_steps": 0, "job_env_steps": 0, "time_s": 0.0}
    candidate = Candidate(z=np.zeros(1), constants=np.zeros(0), returns=[-1.0, -4.0, math.nan], **counters)
    assert (candidate.mean_return, candidate.score) == (-2.5, -3)


@pytest.mark.more
@pytest.mark.parametrize(
    ("kwargs", "is_reached"), [({"max_wind": 0.6}, False), ({"max_wind": 0.97}, True), ({"min_wind": 0.15}, True)]
)
def test_goal_is_not_reached_while_many_episodes_fail_in_a_step(tmp_path, kwargs, is_reached):
    outcome, _ = run(tmp_path, kwargs=kwargs, stop_at_return=-0.7, **{"environment.max_failures": 1000})
    assert (outcome.env_steps < 600) == is_reached


@pytest.mark.more
def test_policy_whose_hard_episodes_fail_is_not_the_best(tmp_path, monkeypatch):
    monkeypatch.setattr(Bolder, "num_steps", 0)
    settings = {"environment.max_failures": 1000, "environment.vectorization": "sync"}  # One process counts the steps.
    _, best = run(tmp_path, "Bolder", total_env_steps=800, **settings)
    assert best["counters"]["env_steps"] < 450 and best["mean_return"] < -0.4


@pytest.mark.more
def test_survivors_of_an_evaluation_do_not_reach_the_goal(tmp_path):
    def stop_at_second_evaluation(progress):
        time.sleep(0.01)  # Leave the core to the evaluation.
        seen.extend(filter(None, [progress.evaluation]))
        if len(seen) == 2:
            progress.stop()

    seen, evaluation = [], {"every_env_steps": 10, "num_episodes": 30, "kwargs": {"max_wind": 0.5}}
    settings = {"total_env_steps": 10**9, "stop_at_return": -0.45, "evaluation": evaluation}
    outcome, _ = run(tmp_path, callback=stop_at_second_evaluation, **settings)
    rows = open_run(tmp_path).ranks[0].evaluations.read()
    assert outcome.status == "stopped" and (rows["mean_return"] > -0.45).all()
    assert (rows["num_failed"] + rows["num_episodes"] == 30).all() and (rows["mean_length"] == 1).all()
