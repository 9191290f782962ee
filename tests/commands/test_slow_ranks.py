"""A rank with a slow simulator is not lost, and a stop keeps its env steps."""

import pytest
from support.commands import Command

from galampi import open_run

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]
SLOW = pytest.mark.slow


def train(tmp_path, method, steps, kwargs, rollout_length=40):
    (tmp_path / "job.toml").write_text(f"""
        total_env_steps = {steps}
        modules_folder = "{__file__.rpartition("/commands")[0]}"
        learner = {{ preset = "a2c", rollout_length = {rollout_length} }}
        gossip = {{ silent_after_s = 5, {"repeatable = true" if method == "repeatable" else f'method = "{method}"'} }}
        [environment]
        id = "support.failing_envs:Paid"
        num_envs = 1
        own_process = false
        kwargs = {{ tally = "{tmp_path}/tally", number = "{{simulator}}", {kwargs} }}
    """)
    _, _, errors = Command("train", tmp_path / "job.toml", "--out", tmp_path / "run").finish()
    run = open_run(tmp_path / "run")
    steps = [max(rank.updates["env_steps"], default=0) for rank in run.ranks]
    assert "silent" not in errors and sum(steps) == (tmp_path / "tally").stat().st_size, errors
    return run.status, steps


@pytest.mark.parametrize("method", ["allreduce", pytest.param("repeatable", marks=SLOW)])
def test_ranks_wait_for_a_rollout_that_outlasts_the_timeout(tmp_path, method):
    status, steps = train(tmp_path, method, 80, "step_s = [0, 0.2]")
    assert status == "finished" and steps[1] >= 40


@pytest.mark.parametrize("method", ["allreduce", pytest.param("repeatable", marks=SLOW)])
def test_ranks_wait_for_a_first_step_that_outlasts_the_timeout(tmp_path, method):
    status, steps = train(tmp_path, method, 2, "step_s = [0, 12]", rollout_length=1)
    assert status == "finished" and steps[1] >= 1


def test_rank_gives_up_its_step_and_saves_when_the_job_ends(tmp_path):
    assert train(tmp_path, "push-sum", 100, "step_s = [0.01, 1200]") == ("finished", [100, 0])


def test_slow_rank_ends_within_its_rollout(tmp_path):
    status, steps = train(tmp_path, "push-sum", 100, "step_s = [0.01, 2]")
    assert status == "finished" and steps[0] == 100 and steps[1] < 40


@SLOW
@pytest.mark.parametrize("method", ["push-sum", "allreduce", "none", "repeatable"])
def test_stop_of_one_rank_keeps_the_env_steps_of_both(tmp_path, method):
    status, steps = train(tmp_path, method, 999, "step_s = [0.05, 1], stops_at = 31")
    assert status == "stopped" and steps[0] == 30 and steps[1] < 40
