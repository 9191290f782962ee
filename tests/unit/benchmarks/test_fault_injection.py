"""The program that injects faults, with a command that only sleeps in place of a job."""

import subprocess
import sys

import pytest
from support.runs import make_run

from galampi.lab.faults import Fault, faults_to_json, read_fault_report


@pytest.mark.slow
def test_killed_job_is_restarted_once(tmp_path) -> None:
    run, starts = make_run(tmp_path / "run", settings={"total_env_steps": "32000"}), tmp_path / "starts"
    faults = faults_to_json([Fault("kill", 0.5)])
    command = ["sh", "-c", f"echo started >> {starts}; sleep 2"]
    subprocess.run([sys.executable, "-m", "galampi.lab.faults", faults, run, *command], check=True)
    assert starts.read_text() == "started\n" * 2
    report = read_fault_report(run)
    assert (report.num_faults, report.lost_env_steps, report.faults) == (1, 0, faults)
    assert report.wall_s >= 2
