"""Results by task: in training, in evaluations, and in all that reads a run."""

import json
import math
import shutil

import numpy as np
import pytest

from galampi import cli, final_return, load_job, load_policy, open_run, train
from galampi.analysis.mean_returns import Episodes, LastEpisodes, in_rounds, learning_curve
from galampi.analysis.mirror.rows import RankRows
from galampi.analysis.watch.state import RunView
from galampi.errors import UserError
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import checkpoint_path, find_policy
from galampi.policies.verify import verify
from galampi.results.checkpoint import load_checkpoint
from galampi.results.evaluation import load_evaluation
from galampi.training.output.final_summary import describe_outcome

TASKS = [{"name": "fast", "kwargs": {"pay": 10, "length": 1}}, {"name": "slow", "kwargs": {"pay": -4, "length": 7}}]
"""The mean over the tasks is 3, and the mean over the episodes is about 7."""
HELD_OUT = [{"name": "new", "kwargs": {"pay": 100}}]


def sites(environment=(), **settings):
    environment = {"id": "support.task_envs:Site", "num_envs": 4, "tasks": TASKS, **dict(environment)}
    learner = {"preset": "a2c", "rollout_length": 16}
    return load_job(None, {"environment": environment, "learner": learner, "total_env_steps": 600, **settings})


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    out = tmp_path_factory.mktemp("tasks") / "run"
    return out, train(sites(evaluation={"tasks": HELD_OUT}), out, quiet=True)[1]


def test_mean_is_that_of_the_groups_and_waits_for_every_task():
    at = np.arange(1.0, 13)
    returns, groups = np.array([1.0] * 11 + [5]), np.array([0] * 11 + [1])
    of_tasks, of_ranks = Episodes(at, at, returns, groups, ("a", "b")), Episodes(at, at, returns, groups)
    assert (of_tasks.mean_return, of_tasks.task_returns, of_ranks.mean_return) == (3, {"a": 1, "b": 5}, 3)
    np.testing.assert_array_equal(learning_curve(of_tasks, "time_s", at[-2:]), [math.nan, 3])
    np.testing.assert_array_equal(learning_curve(of_ranks, "time_s", at[-2:]), [1, 3])


def test_frequent_task_does_not_push_out_a_rare_one():
    last = LastEpisodes()
    for moment, task in enumerate([1] + [0] * 200):
        last.add(task, moment, 4.0 * task)
    assert last.means() == {0: 0, 1: 4}
    assert in_rounds([[1, 2, 3], [10, 20]]) == [6, 11.5]


def test_training_results_weigh_the_tasks_equally(trained):
    out, outcome = trained
    assert (outcome.mean_return, outcome.task_returns) == (3, {"fast": 10, "slow": -4})
    assert "fast 10.0, slow -4.0 (worst)" in describe_outcome(out, outcome)
    assert final_return(out)[0] == RunView(out).mean_return() == 3
    assert "slow -4.0 (worst)" in RunView(out).line()
    assert load_checkpoint(checkpoint_path(out, 0, "best"))["mean_return"] == 3
    episodes = open_run(out).ranks[0].episodes
    np.testing.assert_array_equal(episodes["task"], episodes["simulator"] // 2)
    assert set(episodes["task_"]) == {7}, "the info has a key of that name"


def test_mirror_has_the_tasks_and_their_mean(trained):
    *_, (_, _, values) = RankRows(open_run(trained[0]).ranks[0]).readings["tasks"]
    assert values == {
        "tasks/mean_return": 3,
        "tasks/worst_return": -4,
        "tasks/return/fast": 10,
        "tasks/return/slow": -4,
    }


def test_evaluation_plays_every_task_and_keeps_held_out_ones_apart(trained, tmp_path):
    path = tmp_path / "evaluation.h5"
    played = evaluate(find_policy(trained[0]), path, num_episodes=3, ways=["greedy"], against=["zero"])
    assert (
        played.scores("greedy") == load_evaluation(path).scores("greedy") == (3, {"fast": 10, "slow": -4}, {"new": 100})
    )
    assert [(each.mean_return, each.task_returns) for each in played.comparison] == [(3, {"fast": 10, "slow": -4})] * 2
    assert [(way.num_episodes, way.mismatches) for way in verify(path)] == [(9, [])]


@pytest.mark.more
def test_report_shows_the_tasks(trained, tmp_path, capsys):
    out = shutil.copytree(trained[0], tmp_path / "run")
    assert cli.run(["evaluate", str(out), "--episodes", "2"]) == 0
    assert "mean 3.00 over 2 tasks, worst -4.00 (slow)" in capsys.readouterr().out
    assert cli.run(["report", str(out)]) == 0
    assert "worst task" in capsys.readouterr().out
    (job,) = json.loads((out / "report/summary.json").read_text())["jobs"]
    assert (job["final_return"]["iqm"], job["worst_task"], job["runs"][0]["evaluations"][0]["mean"]) == (3, "slow", 3)


def test_goal_is_the_mean_over_the_tasks(tmp_path):
    assert train(sites(stop_at_return=5, total_env_steps=2000), tmp_path / "a", quiet=True)[1].env_steps >= 2000
    assert train(sites(stop_at_return=3, total_env_steps=9000), tmp_path / "b", quiet=True)[1].env_steps < 2000


@pytest.mark.more
def test_evaluations_during_training_play_every_task_also_after_a_resume(tmp_path):
    evaluation = {"every_env_steps": 300, "num_episodes": 3, "tasks": HELD_OUT}
    train(sites(evaluation=evaluation, stop_at_return=20), tmp_path, quiet=True)
    train(sites(total_env_steps=700), tmp_path, resume="yes", quiet=True)
    rows = open_run(tmp_path).ranks[0].evaluations.read()
    expected = {"mean_return": 3, "num_episodes": 6, "task.fast": 10, "task.slow": -4, "held_out.new": 100}
    assert {name: set(rows[name]) for name in expected} == {name: {value} for name, value in expected.items()}
    assert load_checkpoint(checkpoint_path(tmp_path, 0, "best"))["mean_return"] == 3


@pytest.mark.more
def test_evaluations_during_training_cover_the_levels_of_the_numbers(tmp_path):
    numbered = {"tasks": [], "kwargs": {"pay": "{simulator}"}}
    _, outcome = train(sites(numbered, evaluation={"every_env_steps": 999, "num_episodes": 8}), tmp_path, quiet=True)
    assert outcome.evaluation.mean_return == 1.5


def test_held_out_task_with_other_spaces_is_refused_before_training(tmp_path):
    with pytest.raises(UserError, match="action_space of the task 'held-out-0' is Discrete"):
        train(sites(evaluation={"tasks": [{"kwargs": {"pay": 0, "num_actions": 3}}]}), tmp_path / "run", quiet=True)


def test_policy_that_observes_its_task_learns_opposite_actions(tmp_path):
    tasks = [{"name": name, "kwargs": {"wanted": k}} for k, name in enumerate("ab")]
    environment = {"tasks": tasks, "kwargs": {"pay": 0, "bonus": 1, "length": 1}, "observe_task": True}
    train(sites(environment, total_env_steps=1500), out := tmp_path / "run", quiet=True)
    assert [load_policy(out, task=name)(np.zeros(1, np.float32)) for name in "ab"] == [0, 1]
    played = evaluate(find_policy(out), tmp_path / "e.h5", num_episodes=1, ways=["greedy"], against=["zero", str(out)])
    assert [each.mean_return for each in played.comparison] == [1, 0.5, 1]
    for task, message in ((None, "observes its task"), ("c", r"must be one of \['a', 'b'\]")):
        with pytest.raises(UserError, match=message):
            load_policy(out, task=task)
    with pytest.raises(UserError, match="the task is an input"):
        cli.run(["export", str(out), "--task", "a", "--policy", str(tmp_path / "policy.safetensors")])
    with pytest.raises(UserError, match="must have the same names"):
        train(sites(environment | {"tasks": tasks[::-1]}), tmp_path / "other", origin=out, quiet=True)
