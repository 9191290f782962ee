"""A run whose last hundred episodes span all of it."""

import json
import re
import time

import pytest

from galampi import final_return, load_job, open_run, train
from galampi.analysis.tensorboard_and_rliable import write_rliable
from galampi.analysis.watch.state import RunView
from galampi.policies.stored_policy import find_policy
from galampi.training.output import progress_line
from galampi.training.output.final_summary import describe_outcome


def train_six_episodes(out, peak):
    environment = {"id": "support.lab_envs:Improving", "kwargs": {"peak": peak}}
    job = load_job(None, {"environment": environment, "learner.preset": "a2c", "total_env_steps": 6 * 5 * 16})
    # By the clock, nearly all episodes end in the last twentieth of the run.
    return train(job, out, callback=lambda progress: time.sleep(0.5 * (progress.update == 1)))[1]


def test_all_final_figures_show_the_present_return(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(progress_line, "_LINE_PERIOD_S", 0.0)
    outcome = train_six_episodes(tmp_path, 6)
    assert outcome.mean_return == final_return(tmp_path)[0] == 6
    write_rliable([open_run(tmp_path)], tmp_path / "scores.json", "training")
    assert [*json.loads((tmp_path / "scores.json").read_text()).values()] == [[[6]]]
    assert "return 6.0" in capsys.readouterr().out.splitlines()[-1] and "return 6.0" in RunView(tmp_path).line()
    summary = describe_outcome(tmp_path, outcome)
    assert "mean return       6.00 (last 16 episodes" in summary and "best policy       the last one" in summary


@pytest.mark.more
@pytest.mark.parametrize(("peak", "update"), [(6, 7), (4, 4)])
def test_last_policy_is_the_best_unless_it_has_become_worse(tmp_path, peak, update):
    train_six_episodes(tmp_path, peak)
    assert find_policy(tmp_path, update="best").updates == (update,)


@pytest.mark.parametrize("has_tasks", [True, False])
def test_return_of_episodes_from_long_ago_is_shown_with_its_age(tmp_path, capsys, monkeypatch, has_tasks):
    monkeypatch.setattr(progress_line, "_LINE_PERIOD_S", 0.0)
    environment = {"id": "support.task_envs:Endless", "kwargs": {"pay": 7, "num_episodes": 10}, "num_envs": 2}
    if has_tasks:
        environment["tasks"] = [{"name": "old"}, {"name": "new", "kwargs": {"pay": 9, "num_episodes": 999}}]
    settings = {"environment": environment | {"own_process": False}, "learner.preset": "a2c", "total_env_steps": 600}
    outcome = train(load_job(None, settings), tmp_path)[1]
    texts = capsys.readouterr().out.splitlines()[-1], RunView(tmp_path).line(), describe_outcome(tmp_path, outcome)
    for text in texts:
        ((episodic_return, env_steps),) = re.findall(r"([\d.]+) \(near step (\d+)\)", text)
        assert float(episodic_return) == 7 and 0 < int(env_steps) <= 50
