"""Slurm signals every process of a step, workers and their fork server included."""

import pytest

from galampi.results import open_run

JOB = """
total_env_steps = 1_000_000_000
[environment]
id = "support.pitfall_envs:Licensed"
num_envs = 2
num_workers = 2
kwargs = {{ folder = "{folder}", number = "{{simulator}}" }}
"""


@pytest.mark.one_mpi
def test_simulators_are_closed_when_a_job_is_cancelled(cluster, tmp_path) -> None:
    (tmp_path / "job.toml").write_text(JOB.format(folder=tmp_path))
    command = f"srun --mpi=$GALAMPI_MPI python -m galampi train {tmp_path}/job.toml --out {tmp_path}/run"
    job_id = cluster.call("sbatch", "--parsable", f"--output={tmp_path}/log", "--ntasks=1", "--wrap", command).strip()
    cluster.wait_for((tmp_path / "run/job.h5").exists)
    assert len(list(tmp_path.glob("licence-*"))) == 2
    cluster.call("scancel", job_id)
    cluster.wait_for(lambda: not cluster.processes(job_id))
    assert open_run(tmp_path / "run").status == "stopped", (tmp_path / "log").read_text()
    assert not list(tmp_path.glob("licence-*"))
