"""Simulators that start an MPI program within a job of Slurm, whose ranks hold all its cores."""

import pytest
from support.mpi_libraries import LAUNCHER
from support.solver_jobs import running_solvers, solver_places, write_job

from galampi.results import open_run


def submit(cluster, folder, launcher, job, options="", num_tasks=2):
    command = f"{launcher} python -m galampi train {job} --out {folder}/run --environment.own_process true {options}"
    size = "--nodes=2", f"--ntasks={num_tasks}", "--cpus-per-task=1"
    return cluster.call("sbatch", "--parsable", f"--output={folder}/log", *size, "--wrap", command).strip()


@pytest.mark.parametrize(
    ("options", "size"),
    [
        ("-N 1 -n 2", 2),
        *(
            pytest.param(each, 1, marks=[pytest.mark.slow, pytest.mark.one_mpi])
            for each in ("", "--exact", "-n 1 --exclusive")
        ),
    ],
)
def test_solvers_run_on_the_cores_of_their_ranks(binding_cluster, tmp_path, options, size):
    if "--ex" in options and not LAUNCHER.startswith("srun"):
        pytest.skip("only srun has these options")
    job = write_job(tmp_path, f"{LAUNCHER} {options}")
    job_id = submit(binding_cluster, tmp_path, f"{LAUNCHER} --cpu-bind=threads", job, num_tasks=3)
    assert binding_cluster.wait_for_end(job_id) == "COMPLETED", (tmp_path / "log").read_text()
    # Three places of a node and one core each.
    assert [len(place) for place in solver_places(tmp_path, size)] == [2, 2, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outer", "inner"),
    # The test above has srun within srun, and the test below srun within mpirun.
    [(LAUNCHER, "mpirun"), ("mpirun -n 2 --bind-to none", "mpirun")],
)
def test_solvers_run_on_the_nodes_of_their_ranks(cluster, tmp_path, outer, inner):
    job_id = submit(cluster, tmp_path, outer, write_job(tmp_path, f"{inner} -n 2"))
    assert cluster.wait_for_end(job_id) == "COMPLETED", (tmp_path / "log").read_text()
    assert len(solver_places(tmp_path)) == 2
    assert not any(rank.failures.num_rows for rank in open_run(tmp_path / "run").ranks)


@pytest.mark.slow
def test_solvers_find_their_nodes_if_ranks_get_the_variables_of_the_first(cluster, tmp_path):
    """Before MPICH 4.2.2, mpirun sets the variable as `env` does here."""
    outer = "mpirun -n 2 --bind-to none env SLURMD_NODENAME=$SLURMD_NODENAME"
    job_id = submit(cluster, tmp_path, outer, write_job(tmp_path, f"{LAUNCHER} -n 2"))
    assert cluster.wait_for_end(job_id) == "COMPLETED", (tmp_path / "log").read_text()
    assert len({node for node, *_ in solver_places(tmp_path)}) == 2


@pytest.mark.one_mpi
@pytest.mark.slow
def test_step_of_a_hung_solver_ends_while_the_job_goes_on(cluster, tmp_path):
    options = "--environment.step_timeout_s 10 --total_env_steps 1000000000"
    job_id = submit(cluster, tmp_path, LAUNCHER, write_job(tmp_path, f"{LAUNCHER} -n 2", hangs_at=3), options)
    cluster.wait_for(lambda: len(running_solvers(tmp_path, "hung")) == 2)
    hung = set(running_solvers(tmp_path, "hung"))
    cluster.wait_for(lambda: not hung & set(running_solvers(tmp_path)))
    assert cluster.job(job_id)["JobState"] == "RUNNING"
    cluster.call("scancel", job_id)
    cluster.wait_for(lambda: not cluster.processes(job_id))
