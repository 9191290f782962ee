"""A job that is killed and suspended on a schedule."""

import subprocess
import sys

import faults
import pytest

from galampi import open_run
from galampi.launch.local_sweep import mpirun


@pytest.mark.more
@pytest.mark.one_mpi
@pytest.mark.slow
def test_faults_happen_on_schedule_and_are_recorded(tmp_path) -> None:
    out, planned = tmp_path / "run", [faults.Fault("stop", 0.1, stop_s=1.0), faults.Fault("kill", 0.3)]
    train = ["train", "cartpole", "--out", out, "--resume=auto", "--total_env_steps=60000", "--checkpoint.every_s=1"]
    command = [*mpirun(2), sys.executable, "-m", "galampi", *train]
    subprocess.run([sys.executable, faults.__file__, faults.faults_to_json(planned), out, *command], check=True)
    report = faults.read_fault_report(out)
    assert (report.num_faults, open_run(out).status) == (2, "finished")
    # The killed run restarts from a checkpoint or from scratch, and repeats the env steps since then.
    assert 0 <= report.lost_env_steps < 60_000
