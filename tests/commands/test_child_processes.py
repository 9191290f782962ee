"""Workers and the evaluation process under a launcher."""

import signal
from pathlib import Path

import psutil
import pytest
from support.commands import FOREVER, Command, wait_for

from galampi.results import open_run

pytestmark = pytest.mark.more

WORKERS = "--modules_folder", Path(__file__).parents[1], "--environment.num_envs", 2, "--environment.num_workers", 2


@pytest.mark.slow
def test_workers_and_evaluations_may_start_mpi(tmp_path):
    job = "ppo", "--environment.id", "support.pitfall_envs:WithMPI", "--evaluation.every_env_steps", 100
    code, _, errors = Command("train", *WORKERS, *job, "--total_env_steps", 100, "--out", tmp_path).finish()
    assert code == 0, errors
    # Each is a world of one process, and so has level 1.
    first = open_run(tmp_path).ranks[0]
    assert set(first.episodes["return"]) == set(first.evaluations["mean_return"]) == {7}


@pytest.mark.one_mpi
@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGUSR1, marks=pytest.mark.slow)])
def test_simulators_are_closed_after_a_signal_to_every_process(tmp_path, number):
    job = "ppo", "--environment.id", "support.pitfall_envs:Licensed", "--total_env_steps", FOREVER
    kwargs = "--environment.kwargs", f'{{folder = "{tmp_path}", number = "{{simulator}}"}}'
    command = Command("train", *WORKERS, *job, *kwargs, "--out", tmp_path / "run", ranks=None)
    wait_for((tmp_path / "run/job.h5").exists)
    assert len(list(tmp_path.glob("licence-*"))) == 2
    rank = psutil.Process(command.process.pid)
    for process in (*rank.children(recursive=True), rank):
        process.send_signal(number)
    code, printed, errors = command.finish()
    assert code == 3, errors
    assert not list(tmp_path.glob("licence-*"))
    assert f"continue with     python -m galampi train --out {tmp_path / 'run'} --resume" in printed
