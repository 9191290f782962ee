"""The program that injects faults, with a command that only sleeps in place of a job."""

import subprocess
import sys
from types import SimpleNamespace

import faults as faults_program
import pytest
from faults import Fault, faults_to_json, read_fault_report
from support.runs import make_run


@pytest.mark.slow
def test_killed_job_is_restarted_once(tmp_path) -> None:
    run, starts = make_run(tmp_path / "run", settings={"total_env_steps": "32000"}), tmp_path / "starts"
    faults = faults_to_json([Fault("kill", 0.5)])
    command = ["sh", "-c", f"echo started >> {starts}; sleep 2"]
    subprocess.run([sys.executable, faults_program.__file__, faults, run, *command], check=True)
    assert starts.read_text() == "started\n" * 2
    report = read_fault_report(run)
    assert (report.num_faults, report.lost_env_steps, report.faults) == (1, 0, faults)
    assert report.wall_s >= 2


@pytest.mark.parametrize(
    ("words", "is_rank"),
    [
        (["python3.11", "-m", "galampi", "train", "job.toml"], True),
        (["/venv/bin/mpirun", "-n", "2", "/venv/bin/python", "-m", "galampi", "train", "job.toml"], False),
        (["/venv/bin/python", "-c", "from multiprocessing.forkserver import main; main(5, 6)"], False),
        ([], False),
    ],
)
def test_only_ranks_are_stopped(words, is_rank) -> None:
    assert faults_program._is_rank(SimpleNamespace(cmdline=lambda: list(words))) is is_rank
