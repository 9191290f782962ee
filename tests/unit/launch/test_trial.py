"""The trial of a job before it enters a queue."""

import pytest

from galampi.job import load_job
from galampi.launch.try_job import limit_simulators, try_job

TASKS = [{"kwargs": {"g": g}} for g in (1.0, 2.0, 3.0)]


@pytest.mark.parametrize(("num_envs", "tasks", "expected"), [(64, [], 16), (2, [], 2), (1, TASKS, 3)])
def test_trial_has_few_simulators_but_one_for_each_task(num_envs, tasks, expected) -> None:
    job = load_job(None, {"environment": {"id": "Pendulum-v1", "num_envs": num_envs, "tasks": tasks}})
    assert limit_simulators(job, 16).environment.num_envs == expected


@pytest.mark.more
def test_job_with_more_tasks_than_simulators_on_a_rank_is_tried() -> None:
    environment = {"id": "Pendulum-v1", "num_envs": 1, "tasks": TASKS, "task_placement": "by-rank"}
    try_job(load_job(None, {"environment": environment, "learner.preset": "a2c"}))
