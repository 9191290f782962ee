"""Simulators that start an MPI program from a rank."""

import os
import signal
import subprocess
import sys

import psutil
import pytest
from support.commands import FOREVER, Command, wait_for
from support.limits import DEADLOCK_S
from support.solver_jobs import running_solvers, solver_places, write_job

from galampi.results import open_run

pytestmark = pytest.mark.more


@pytest.mark.promise
def test_solvers_run_on_the_cores_of_their_ranks(tmp_path):
    cpus = sorted(os.sched_getaffinity(0))
    rank = sys.executable, "-m", "galampi", "train", write_job(tmp_path, "mpirun -n 2"), "--out", tmp_path / "run"
    first, second = (("-n", "1", "taskset", "-c", str(cpu), *rank) for cpu in (cpus[0], cpus[-1]))
    command = "mpirun", *first, ":", *second
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLOCK_S, check=False)
    assert done.returncode == 0 and done.stderr.count("simulators start MPI programs") == 1, done.stderr
    assert solver_places(tmp_path) == {(None, cpus[0]), (None, cpus[-1])}
    assert not any(rank.failures.num_rows for rank in open_run(tmp_path / "run").ranks)
    assert not running_solvers(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "event",
    [
        "timeout",
        "kill of ranks and workers",
        *(pytest.param(event, marks=pytest.mark.one_mpi) for event in ("stop", "kill of the ranks")),
    ],
)
def test_no_solver_survives(tmp_path, event):
    options = "--environment.own_process", "true", "--environment.step_timeout_s", 5 * (event == "timeout")
    job = write_job(tmp_path, "mpirun -n 2", hangs_at=3)
    command = Command("train", job, *options, "--total_env_steps", FOREVER, "--out", tmp_path / "run", ranks=1)
    wait_for(lambda: len(running_solvers(tmp_path, "hung")) == 2)
    if event == "timeout":
        hung = running_solvers(tmp_path)
        wait_for(lambda: len([*tmp_path.glob("simulator-*")]) > 1)
        assert not set(hung) & set(running_solvers(tmp_path))
    if event == "kill of ranks and workers":
        command.ranks()[0].suspend()
        psutil.Process(int(next(tmp_path.glob("simulator-*")).name.partition("-")[2])).kill()
    if event.startswith("kill"):
        command.kill()
        wait_for(lambda: not running_solvers(tmp_path))
    else:
        command.ranks()[0].send_signal(signal.SIGTERM)
        command.finish()
        assert open_run(tmp_path / "run").status == "stopped" and not running_solvers(tmp_path)
