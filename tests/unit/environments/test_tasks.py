"""Tasks: their settings, their places on the ranks, and their simulators on every backend."""

from contextlib import closing

import numpy as np
import pytest

from galampi.environments import make_simulators
from galampi.environments.interference.simulator_numbers import needs_own_numbers, spread_numbers
from galampi.errors import UserError
from galampi.job import dump_job, find_job, load_job, named_modules, parse_job
from galampi.job.error_messages import require_environment
from galampi.job.hide_private import Hider
from galampi.job.task_placement import place_tasks

SITE, SITES = "support.task_envs:Site", "support.task_envs:Sites"


def environment(**settings):
    return load_job(None, {"environment": {"id": SITE, **settings}}).environment


def create(tasks, **settings):
    return closing(make_simulators(environment(tasks=tasks, **settings), seed=0, num_threads=2, life_ends_return=False))


@pytest.mark.parametrize(
    ("placement", "num_tasks", "num_envs", "num_players", "expected"),
    [
        ("mixed", 2, 4, 1, [[0, 0, 1, 1], [0, 0, 1, 1]]),
        ("mixed", 3, 4, 1, [[0, 0, 1, 2], [0, 1, 1, 2], [0, 1, 2, 2]]),
        ("mixed", 3, 2, 1, [[0, 1], [0, 2]]),
        ("mixed", 3, 4, 2, [[0, 0, 1, 1], [0, 0, 2, 2]]),
        ("by-rank", 2, 2, 1, [[0, 0], [1, 1], [0, 0]]),
        ("by-rank", 5, 3, 1, [[0, 2, 4], [1, 1, 3]]),
    ],
)
def test_placement(placement, num_tasks, num_envs, num_players, expected):
    settings = environment(tasks=[{}] * num_tasks, num_envs=num_envs, task_placement=placement)
    assert [place_tasks(settings, rank, len(expected), num_players) for rank in range(len(expected))] == expected


@pytest.mark.parametrize("placement", ["mixed", "by-rank"])
def test_every_task_needs_a_simulator(placement):
    with pytest.raises(
        UserError, match="on 2 ranks leaves some of the 5 tasks without a simulator; must be at least 3"
    ):
        place_tasks(environment(tasks=[{}] * 5, num_envs=2, task_placement=placement), 0, 2)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"environment.tasks": '[{name = "a"}, {name = "a"}]'}, "two tasks have the name 'a'"),
        ({"environment.tasks": '[{name = "a"}]', "evaluation.tasks": '[{name = "a"}]'}, "two tasks have the name 'a'"),
        ({"environment.tasks": "[{g = 1}]"}, "environment.tasks is .* each entry is { name"),
        ({"environment.tasks": '[{id = "ALE/Pong-v5"}]'}, "both or neither must be Atari games"),
        ({"environment.task_placement": "by-rank"}, "task_placement does nothing"),
        ({"environment": {"tasks": [{}], "observe_task": True}, "evaluation.tasks": [{}]}, "no input for a held-out"),
    ],
)
def test_mistakes(settings, message):
    with pytest.raises(UserError, match=message):
        load_job(None, {"environment.id": "Pendulum-v1", **settings})


def test_job_needs_no_id_beside_those_of_its_tasks():
    require_environment(job := load_job("pong-and-breakout"), find_job("pong-and-breakout"))
    assert job.environment.id == "ALE/Pong-v5"


def test_tasks_are_named_stored_hashed_and_hidden():
    tasks = [{"id": "a:A", "kwargs": {"key": "secret", "g": 2}}, {"id": "b:B"}, {"id": "b:B", "name": "last"}]
    job = load_job(None, {"environment": {"tasks": tasks, "kwargs": {"g": 1}}, "evaluation.tasks": tasks[:1] * 2})
    assert job.with_held_out_tasks().environment.task_names == ("a:A", "task-1", "last", "held-out-0", "held-out-1")
    assert [task.kwargs["g"] for task in job.environment.each_task] == [2, 1, 1]
    assert [task.kwargs["g"] for task in job.with_environment_kwargs({"g": 5}).environment.each_task] == [5, 5, 5]
    assert dump_job(parse_job(dump_job(job), "stored")) == dump_job(job)
    assert {module for _, module in named_modules(job)} == {"a", "b"}
    assert "secret" not in dump_job(Hider().settings(job))


@pytest.mark.parametrize("observe_task", [False, True])
@pytest.mark.parametrize(
    "settings",
    [{}, {"id": SITES}, pytest.param({"num_workers": 2}, marks=pytest.mark.more)],
    ids=["serial", "vector", "workers"],
)
def test_each_simulator_plays_its_task(settings, observe_task):
    tasks = [{"kwargs": {"pay": 1}}, {"kwargs": {"pay": 5}}]
    with create(tasks, num_envs=3, observe_task=observe_task, **settings) as simulators:
        assert simulators.tasks == [0, 0, 1]
        observations = simulators.reset()
        assert [simulators.step(np.zeros(3, int)).rewards.tolist() for _ in range(2)] == [[0, 0, 0], [1, 1, 5]]
    assert observations.tolist() == ([[0, 1, 0], [0, 1, 0], [0, 0, 1]] if observe_task else [[0]] * 3)


@pytest.mark.parametrize("settings", [{}, {"id": SITES}], ids=["serial", "vector"])
def test_baselines_get_the_infos_of_every_task(settings):
    with create([{"kwargs": {"pay": 1}}, {"kwargs": {"pay": 5}}], num_envs=3, **settings) as simulators:
        simulators.report_raw()
        simulators.reset()
        simulators.step(np.zeros(3, int))
        assert [info.get("task") for _, info in simulators.raw] == [7, 7, 7]


def test_built_in_simulators_keep_their_backend_and_their_seeds():
    with create([{"id": "CartPole-v1", "name": "a"}, {"id": "CartPole-v1"}], num_envs=4) as both:
        with create([], id="CartPole-v1", num_envs=4) as plain:
            np.testing.assert_array_equal(both.reset(), plain.reset())
        assert both.description["vector"] == "galampi CartPoles"


@pytest.mark.parametrize(
    ("settings", "tasks", "message"),
    [
        (
            {},
            [{}, {"kwargs": {"num_actions": 3}}],
            r"task 'task-1' is Discrete\(3\); must equal that of the task 'task-0'",
        ),
        ({"id": SITES}, [{}, {"kwargs": {"num_actions": 3}}], r"action_space of the task 'task-1' is Discrete\(3\)"),
        ({}, [{}, {"kwargs": {"typo": 3}}], r"\(task 'task-1'\), which cannot be made"),
        ({"id": "ALE/Pong-v5", "kwargs": {}}, [{}, {"id": "ALE/Breakout-v5"}], "set environment.full_action_space"),
    ],
)
def test_faulty_task_is_named(settings, tasks, message):
    with pytest.raises(UserError, match=message):
        create(tasks, num_envs=2, **{"kwargs": {"pay": 1}} | settings)


def test_episodes_are_spread_over_the_numbers():
    assert spread_numbers(8, 64) == [0, 9, 18, 27, 36, 45, 54, 63]
    assert spread_numbers(6, 4) == [0, 1, 2, 3, 0, 3]
    assert spread_numbers(4, 8, num_players=2) == [0, 1, 6, 7]


def test_evaluations_share_only_numbers_that_choose_a_level_and_name_no_file(tmp_path):
    numbered = {"pay": "{simulator}"}
    assert needs_own_numbers(environment(kwargs=numbered), 8)
    assert not needs_own_numbers(environment(id="support.task_envs:Periodic", kwargs=numbered), 8)
    assert not needs_own_numbers(environment(kwargs=numbered | {"key": "case-{simulator}"}), 8)
    assert not needs_own_numbers(environment(kwargs=numbered | {"folder": str(tmp_path)}), 8)
    assert not [*tmp_path.iterdir()]
