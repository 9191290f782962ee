"""A run whose last hundred episodes span all of it."""

import time

import pytest

from galampi import load_job, train
from galampi.analysis.watch.state import RunView
from galampi.policies.stored_policy import find_policy
from galampi.training import describe_outcome
from galampi.training.output import progress_line


def train_six_episodes(out, peak):
    environment = {"id": "support.lab_envs:Improving", "kwargs": {"peak": peak}}
    job = load_job(None, {"environment": environment, "learner.preset": "a2c", "total_env_steps": 6 * 5 * 16})
    # The last twentieth of the time then holds one update, however long the others took.
    return train(job, out, callback=lambda progress: time.sleep(progress.time_s / 4))[1]


def test_progress_watch_and_summary_show_the_present_return(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(progress_line, "_LINE_PERIOD_S", 0.0)
    outcome = train_six_episodes(tmp_path, 6)
    assert outcome.mean_return == 3.5
    assert "return 6.0" in capsys.readouterr().out.splitlines()[-1] and "return 6.0" in RunView(tmp_path).line()
    summary = describe_outcome(tmp_path, outcome)
    assert "mean return       6.00 (last 16 episodes" in summary and "best policy       the last one" in summary


@pytest.mark.parametrize(("peak", "update"), [(6, 7), (4, 4)])
def test_last_policy_is_the_best_unless_it_has_become_worse(tmp_path, peak, update):
    train_six_episodes(tmp_path, peak)
    assert find_policy(tmp_path, update="best").updates == (update,)
