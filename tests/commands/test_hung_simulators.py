"""Whole jobs whose simulator hangs."""

import os
import signal
import subprocess
import sys
import time

import psutil
import pytest
from support.commands import wait_for
from support.limits import DEADLOCK_S

from galampi.results import open_run

pytestmark = [pytest.mark.one_mpi, pytest.mark.slow, pytest.mark.more]


def start(folder, name, kwargs, *arguments):
    command = [sys.executable, "-m", "galampi", "train", "ppo", "--out", folder / "run", "--environment.num_envs", "2"]
    command += ["--environment.id", f"support.lab_envs:{name}", "--environment.kwargs", kwargs, *arguments]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def test_max_time_ends_a_job_that_hangs_and_records_the_failure(tmp_path) -> None:
    # The simulator hangs only once, which would happen in the check at the start.
    options = "--max_time_s", "5", "--environment.own_process", "false"
    job = start(tmp_path, "Hangs", f'{{number = "{{simulator}}", folder = "{tmp_path}"}}', *options)
    output = job.communicate(timeout=DEADLOCK_S)[0]
    assert job.returncode == 1, output
    assert "simulator 1, step 2 of episode 1: the step has not returned" in output and "step_timeout_s" in output
    run = open_run(tmp_path / "run")
    assert run.status == "failed" and run.ranks[0].failures["simulator"].tolist() == [1]


def test_suspended_time_does_not_count(tmp_path) -> None:
    limits = ("--environment.step_timeout_s", "3", "--total_env_steps", "30", "--learner.rollout_length", "10")
    job = start(tmp_path, "Walk", "{wait_s = 0.2}", *limits)
    wait_for((tmp_path / "run/job.h5").exists)
    time.sleep(0.5)
    processes = [psutil.Process(job.pid), *psutil.Process(job.pid).children(recursive=True)]
    for number, seconds in ((signal.SIGSTOP, 4), (signal.SIGCONT, 0)):
        for process in processes:
            process.send_signal(number)
        time.sleep(seconds)
    output = job.communicate(timeout=DEADLOCK_S)[0]
    assert job.returncode == 0, output
    assert not len(open_run(tmp_path / "run").ranks[0].failures["simulator"])
