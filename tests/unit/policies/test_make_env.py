"""The environment of a run, and the name that exports give it."""

import json
import re
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from support.commands import run_here
from support.runs import make_run

from galampi import load_policy, make_env
from galampi.analysis.tensorboard_and_rliable import write_rliable
from galampi.errors import UserError
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy
from galampi.results import open_run

TASKS = {
    "environment.tasks": [{"name": "short", "id": "CartPole-v0"}, {"name": "long", "id": "CartPole-v1"}],
    "evaluation.tasks": [{"name": "new", "id": "CartPole-v1", "kwargs": {"sutton_barto_reward": True}}],
}


@pytest.mark.filterwarnings("ignore:.*out of date")
def test_each_task_has_its_environment(store):
    run = store("CartPole-v0", settings=TASKS)
    for task, limit in (("short", 200), ("long", 500)):
        env = make_env(run, task=task)
        action = load_policy(run, task=task)(env.reset(seed=0)[0])
        assert (env.spec.max_episode_steps, env.step(action)[1]) == (limit, 1)
    for task in (None, "other"):
        with pytest.raises(UserError, match="'short', 'long'"):
            make_env(run, task=task)


def test_environment_has_the_arguments_and_wrappers_of_the_run(store):
    wrapper = {"wrapper": "gymnasium.wrappers:FrameStackObservation", "kwargs": {"stack_size": 3}}
    run = store("Pendulum-v1", settings={"environment.kwargs": {"g": 3.0}, "environment.wrappers": [wrapper]})
    env = make_env(run, render_mode="rgb_array")
    assert (env.unwrapped.g, env.reset()[0].shape, env.render_mode) == (3, (3, 3), "rgb_array")
    with pytest.raises(UserError, match="no tasks"):
        make_env(run, task="a")


@pytest.mark.more
def test_documented_lines_play_an_exported_atari_policy(store, tmp_path, monkeypatch):
    pytest.importorskip("onnxruntime")
    settings = {"environment.max_episode_steps": 200, "environment.image_size": 42, "environment.frame_stack": 2}
    run = store("ALE/Pong-v5", settings=settings)
    monkeypatch.chdir(tmp_path)
    run_here("export", run, "--onnx-raw", "pong.onnx")
    page = (Path(__file__).parents[3] / "docs/evaluation.md").read_text()
    (code,) = (each for each in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "pong.onnx" in each)
    exec(code.replace("runs/pong", str(run)), found := {})
    assert found["truncated"] and found["score"] < 0
    (played,) = evaluate(find_policy(run), tmp_path / "e.h5", num_episodes=1, ways=["greedy"]).episodes["greedy"]
    with closing(make_env(run)) as env:
        observation, _ = env.reset(seed=played.seed)
        for taken in played.taken:
            assert np.equal(found["session"].run(["action"], {"observation": observation[None]})[0], taken)
            observation, *_ = env.step(taken)


@pytest.mark.filterwarnings("ignore:.*out of date")
@pytest.mark.parametrize(("task", "kwargs"), [("long", {}), ("new", {"sutton_barto_reward": True})])
def test_export_of_a_task_names_its_environment(store, tmp_path, task, kwargs):
    safetensors = pytest.importorskip("safetensors")
    run_here("export", store("CartPole-v0", settings=TASKS), "--task", task, "--policy", tmp_path / "a.safetensors")
    with safetensors.safe_open(tmp_path / "a.safetensors", "pt") as file:
        about = json.loads(file.metadata()["galampi"])
    assert (about["environment"]["id"], about["environment"]["kwargs"], about["task"]) == ("CartPole-v1", kwargs, task)


def test_scores_of_a_job_with_tasks_are_not_those_of_its_first_task(tmp_path):
    tasks = {"environment.tasks": "[{ id = 'CartPole-v1' }, { id = 'CartPole-v0' }]"}
    runs = [open_run(make_run(tmp_path / "one")), open_run(make_run(tmp_path / "both", settings=tasks, slope=2))]
    assert write_rliable(runs, tmp_path / "a.json", "training")[0] == ["CartPole-v1", "CartPole-v1 + CartPole-v0"]
