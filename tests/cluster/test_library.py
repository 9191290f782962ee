"""Requirements of training on an MPI library, under srun on two nodes."""

import subprocess
import sys
from pathlib import Path

import pytest
from support.commands import FOREVER, SMALL_JOB, assert_sound, has_trained, newest_checkpoint
from support.exchange_ranks import end, ranks
from support.limits import DEADLOCK_S
from support.mpi_libraries import LAUNCHER, srun_type

from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint

# On a busy machine MPICH and Slurm's pmi2 fail to start between nodes more often than not.
pytestmark = pytest.mark.slow
BETWEEN_NODES = ("srun", f"--mpi={srun_type()}", "--nodes=2", "--nodelist=n7,n8", "--time=3", "--kill-on-bad-exit")
GALAMPI = (sys.executable, "-m", "galampi")


@pytest.fixture(autouse=True)
def _can_srun(launchers) -> None:
    if "srun" not in launchers:
        pytest.skip(f"Slurm's {srun_type()} cannot be loaded here")


@pytest.fixture
def job(tmp_path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(SMALL_JOB)
    return path


def train(cluster, out: Path, *arguments: object) -> None:
    """Train on two nodes. Retry, because starts by pmi2 between nodes sometimes fail."""
    for is_last in (False, False, True):
        try:
            cluster.call(*BETWEEN_NODES, "--ntasks-per-node=1", *GALAMPI, "train", *arguments, "--out", out, "--quiet")
        except AssertionError:
            if is_last or (out / "job.h5").exists():
                raise
        else:
            return


def start(cluster, out: Path, *arguments: object) -> subprocess.Popen:
    """Begin to train on two nodes; return srun when both ranks have trained."""
    command = [*BETWEEN_NODES, "--ntasks-per-node=1", *GALAMPI, "train", *arguments, "--out", out, "--resume=auto"]
    for _ in range(3):
        srun = subprocess.Popen(list(map(str, command)), env=cluster.environment)
        cluster.wait_for(lambda srun=srun: has_trained(out) or srun.poll() is not None)
        if srun.poll() is None:
            return srun
    raise AssertionError(f"srun ended with {srun.returncode}")


@pytest.mark.library("conservation", launcher=LAUNCHER)
def test_weight_and_mass_are_conserved(cluster, tmp_path) -> None:
    settings = {"form": "full", "update_s": 0.01, "after": str(tmp_path), "least": 50}
    with ranks(
        lambda program: [*BETWEEN_NODES, "--ntasks-per-node=2", *program], cluster.environment, **settings
    ) as process:
        end(process, 4)


@pytest.mark.library("training", launcher=LAUNCHER)
@pytest.mark.parametrize("method", ["push-sum", "allreduce"])
def test_two_ranks_train(cluster, job, tmp_path, method) -> None:
    train(cluster, tmp_path / "run", job, "--total_env_steps", 8000, "--gossip.method", method)
    assert_sound(tmp_path / "run", num_ranks=2, status="finished")


@pytest.mark.library("kill and resume", launcher=LAUNCHER)
def test_killed_rank_ends_the_job_and_the_run_resumes(cluster, job, tmp_path) -> None:
    out = tmp_path / "run"
    srun = start(cluster, out, job, "--total_env_steps", FOREVER)
    cluster.ranks(out)[0].kill()
    assert srun.wait(DEADLOCK_S) != 0
    cluster.wait_for(lambda: not cluster.ranks(out))
    # The other rank either died with the killed rank ("running") or saved without it ("partial").
    assert open_run(out).status in ("running", "partial")
    total = sum(newest_checkpoint(out, rank)["counters"]["env_steps"] for rank in (0, 1))
    train(cluster, out, "--resume", "--total_env_steps", total + 4000)
    assert_sound(out, num_ranks=2, status="finished")


@pytest.mark.library("signals", launcher=LAUNCHER)
@pytest.mark.parametrize("name", ["TERM", pytest.param("USR1", marks=pytest.mark.one_mpi)])
def test_signal_to_the_job_step_saves_all_ranks(cluster, job, tmp_path, name) -> None:
    out = tmp_path / "run"
    srun = start(cluster, out, job, "--total_env_steps", FOREVER)
    (job_id,) = {process.environ()["SLURM_JOB_ID"] for process in cluster.ranks(out)}
    cluster.call("scancel", f"--signal={name}", f"{job_id}.0")
    # srun kills the remaining ranks when the first rank exits, and may return the exit code of that kill.
    assert srun.wait(DEADLOCK_S) != 0
    assert_sound(out, num_ranks=2, status="stopped")
    assert all(load_checkpoint(out / f"checkpoint/rank-{rank:04d}.h5")["exact"] for rank in (0, 1))
