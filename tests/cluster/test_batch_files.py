"""Batch files and commands on a real Slurm."""

import json
import re
from pathlib import Path

import pytest
from support.commands import assert_sound
from support.mpi_libraries import LAUNCHER, srun_type, windows_between_nodes

from galampi.results import open_run

SLURM = Path(__file__).parents[2] / "slurm"
JOB = """
name = {name}
precision = "float32"
total_env_steps = 600
[environment]
id = "CartPole-v1"
num_envs = 4
[checkpoint]
every_updates = 10
[record]
sketch_size = 64
"""


@pytest.fixture
def job(tmp_path) -> Path:
    path = tmp_path / "job.toml"
    path.write_text(JOB.format(name='"small"'))
    return path


def log_of(cluster, job_id: str) -> str:
    return Path(cluster.job(job_id)["StdOut"]).read_text()


@pytest.mark.one_mpi
@pytest.mark.promise
def test_sweep_is_submitted_trained_and_reported(cluster, job, launchers, tmp_path) -> None:
    folder, num_runs = tmp_path / "sweep", 2
    job_id = cluster.submit(
        *(job, "--out", folder, "--array-seeds", num_runs, "--sweep", "gossip.method=push-sum", "--at-once", 2),
        *("--ntasks-per-node", 1, "--nodelist", "n7", "--launcher", launchers[0]),
    )
    assert f"{num_runs} queued" in (text := cluster.galampi("status", folder, code=4)) or "running" in text
    # Queued and running runs are not submitted again.
    assert "nothing to submit" in cluster.galampi("submit", folder)
    for task in range(num_runs):
        assert cluster.wait_for_end(f"{job_id}_{task}") == "COMPLETED"
    assert f"{num_runs} runs: {num_runs} done" in cluster.galampi("status", folder)
    runs = sorted(folder.glob("method-push-sum_seed-*"))
    assert len(runs) == num_runs
    seeds = {re.search(r"^seed = (\d+)", open_run(run).job_toml, re.MULTILINE)[1] for run in runs}
    assert seeds == {"1", "2"}

    # Only the deleted run is submitted again.
    for path in sorted(runs[1].rglob("*"), reverse=True):
        path.rmdir() if path.is_dir() else path.unlink()
    runs[1].rmdir()
    printed = cluster.galampi("submit", folder)
    assert "--array=1%2 " in printed
    job_id = re.search(r"^submitted job (\d+);", printed, re.MULTILINE)[1]
    assert cluster.wait_for_end(f"{job_id}_1") == "COMPLETED"
    assert f"{num_runs} done" in cluster.galampi("status", folder)
    cluster.galampi("report", *runs, "--out", tmp_path / "report")


@pytest.mark.one_mpi
def test_names_with_shell_characters_are_kept(cluster, launchers, tmp_path, monkeypatch) -> None:
    name = "$(touch owned) `touch owned`; touch owned 'a' --wrap=x,y"
    folder = tmp_path / "with space and 'quote' $(touch owned) 100%j"
    folder.mkdir()
    monkeypatch.chdir(folder)
    (folder / "my job.toml").write_text(JOB.format(name=json.dumps(name)))
    out = folder / f"run {name.replace('/', '')}"
    job_id = cluster.submit(
        *("my job.toml", "--out", out, "--ntasks-per-node", 1, "--nodelist", "n8", "--launcher", launchers[0]),
    )
    assert cluster.call("squeue", "--noheader", "--states=all", "--format=%j", "--jobs", job_id).strip() == name
    assert cluster.wait_for_end(job_id) == "COMPLETED"
    assert_sound(out, num_ranks=1, status="finished")
    assert not list(tmp_path.rglob("owned"))


@pytest.mark.one_mpi
def test_error_of_sbatch_is_reported(cluster, job, tmp_path) -> None:
    output = cluster.galampi("submit", job, "--out", tmp_path / "run", "--partition", "nowhere", code=2)
    assert output.splitlines()[-1].startswith("galampi: sbatch refused: ")
    assert "invalid partition" in output


@pytest.mark.one_mpi
@pytest.mark.slow
def test_failed_start_fails_the_slurm_job(cluster, job, launchers, tmp_path) -> None:
    job_id = cluster.submit(
        *(job, "--out", tmp_path / "run", "--ntasks-per-node", 1, "--nodelist", "n7", "--launcher", launchers[0]),
        *("--environment.id", "no-such-game-v0"),
    )
    assert cluster.wait_for_end(job_id) == "FAILED"
    assert cluster.job(job_id)["ExitCode"] == "2:0"
    assert cluster.job(job_id)["Restarts"] == "0"
    assert "failed with exit code 2" in log_of(cluster, job_id)


@pytest.mark.slow
def test_failed_program_is_not_requeued(cluster, job, launchers, tmp_path) -> None:
    """An error of the program would occur again."""
    run = tmp_path / "run"
    job_id = cluster.submit(
        *(job, "--out", run, "--ntasks-per-node", 2, "--nodelist", "n8", "--launcher", launchers[0]),
        *(
            "--environment.id",
            "support.faulty_env:Faulty-v0",
            "--environment.max_failures",
            10,
            "--total_env_steps",
            10_000_000,
        ),
    )
    assert cluster.wait_for_end(job_id) == "FAILED"
    assert cluster.job(job_id)["Restarts"] == "0"
    assert "ZeroDivisionError: the simulator broke" in log_of(cluster, job_id)
    assert ": failed" in cluster.galampi("status", run, code=1)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_max_restarts_limits_requeues(cluster, launchers, tmp_path) -> None:
    run, job, bound = tmp_path / "run", tmp_path / "job.toml", 1
    job.write_text(JOB.format(name='"slow"').replace("CartPole-v1", "support.slow_env:Slow-v0"))
    job_id = cluster.submit(
        *(job, "--out", run, "--ntasks-per-node", 1, "--nodelist", "n8", "--launcher", launchers[0]),
        *("--max-restarts", bound, "--total_env_steps", 100_000_000),
    )
    for restart in range(bound + 1):
        cluster.wait_for((run / "job.h5").exists)
        cluster.wait_for(lambda restart=restart: open_run(run).attributes["num_restarts"] == restart)
        cluster.call("scancel", "--batch", "--signal=USR1", job_id)
    assert cluster.wait_for_end(job_id) == "FAILED"
    assert cluster.job(job_id)["ExitCode"] == "3:0"
    assert cluster.job(job_id)["Restarts"] == str(bound)
    assert f"restart {bound} of at most {bound}: given up" in log_of(cluster, job_id)
    cluster.galampi("status", run, code=open_run(run).status == "stopped" and 3)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_array_task_is_requeued_alone(cluster, launchers, tmp_path, monkeypatch) -> None:
    job = tmp_path / "game.toml"
    # With A2C's short updates the first checkpoint comes long before the end.
    slow = JOB.format(name='"slow"').replace('"CartPole-v1"', '"support.slow_env:Slow-v0"\nvectorization = "sync"')
    job.write_text(f'{slow}[learner]\npreset = "a2c"\n')
    monkeypatch.chdir(SLURM.parent)
    array = cluster.call(
        *("sbatch", "--parsable", "--array=0-1", "--ntasks-per-node=1", "--nodelist=n7", "--output=/dev/null"),
        *(f"--export=ALL,GALAMPI_LAUNCHER={launchers[0]}", "slurm/array.sbatch", 2, tmp_path / "runs", job),
    ).strip()
    runs = [tmp_path / f"runs/game_seed-{seed}" for seed in (1, 2)]
    cluster.wait_for(lambda: all((run / "checkpoint/previous/rank-0000.h5").exists() for run in runs))
    # One task has the job id of the array, and Slurm applies a command with that id to all tasks.
    first = next(task for task in (0, 1) if cluster.job(f"{array}_{task}")["JobId"] == array)
    cluster.call("scancel", "--batch", "--signal=USR1", f"{array}_{first}")
    for task in (0, 1):
        assert cluster.wait_for_end(f"{array}_{task}") == "COMPLETED"
    assert cluster.job(f"{array}_{first}")["Restarts"] == "1"
    assert cluster.job(f"{array}_{1 - first}")["Restarts"] == "0"
    for run in runs:
        assert_sound(run, num_ranks=1, status="finished")


def test_batch_files_train_without_submit(cluster, job, launchers, tmp_path, monkeypatch) -> None:
    names, export_options = ["plain", "mpirun", "requeue", "preempt"], []
    if "srun" not in launchers:
        # The batch files use srun by default; plain.sbatch supports no other launcher.
        names, export_options = names[1:], ["--export=ALL,GALAMPI_LAUNCHER=mpirun"]
    job_ids = []
    for name in names:
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        Path("slurm").symlink_to(SLURM)
        call = ("sbatch", "--parsable", "--nodelist=n7", *export_options, f"slurm/{name}.sbatch", job)
        job_ids.append(cluster.call(*call).strip())
    for name, job_id in zip(names, job_ids, strict=True):
        assert cluster.wait_for_end(job_id) == "COMPLETED", log_of(cluster, job_id)
        (out,) = (tmp_path / name / "runs").iterdir()
        assert_sound(out, num_ranks=2, status="finished")


@pytest.mark.one_mpi
def test_submit_passes_all_options_to_slurm(cluster, job, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    script = tmp_path / "show.sbatch"
    script.write_text("#!/bin/bash\nprintf '%s\\n' \"$@\"; env | grep ^GALAMPI_\n")
    arguments = [
        *("submit", job, "--out", "runs/a", "--seed", 7, "--script", script, "--nodes", 1, "--ntasks-per-node", 2),
        *("--cpus-per-task", 3, "--time", "00:07:00", "--partition", "low", "--account", "lab", "--gpus", 1),
        *("--nodelist", "n8", "--launcher", "mpirun", "--mpi", "pmix", "--save-signal", "USR2", "--max-restarts", 4),
        *("--notice-s", 30),
    ]
    dry = cluster.galampi(*arguments, "--dry-run")
    assert not (tmp_path / "runs").exists()
    printed = cluster.galampi(*arguments)
    assert printed.splitlines()[0] == dry.splitlines()[0]
    job_id = re.search(rf"^submitted job (\d+); its run will be {tmp_path}/runs/a$", printed, re.MULTILINE)[1]
    assert cluster.wait_for_end(job_id) == "COMPLETED"
    found = cluster.job(job_id)
    assert (found["NumNodes"], found["NumTasks"], found["CPUs/Task"]) == ("1", "2", "3")
    assert (found["TimeLimit"], found["Partition"], found["Account"]) == ("00:07:00", "low", "lab")
    assert found["TresPerNode"] == "gres:gpu:1"
    lines = log_of(cluster, job_id).splitlines()
    # Slurm runs a copy of the validated settings, so later edits of the job file have no effect.
    submitted = tmp_path / "runs/a/submitted.toml"
    assert lines[:2] == [str(submitted), str(tmp_path / "runs/a")]
    assert "seed = 7" in submitted.read_text()
    settings = {"LAUNCHER": "mpirun", "MPI": "pmix", "SIGNAL": "USR2", "MAX_RESTARTS": "4"}
    assert {f"GALAMPI_{name}={value}" for name, value in settings.items()} <= set(lines[2:])


@pytest.mark.one_mpi
def test_missing_mps_is_reported(cluster, job, tmp_path, monkeypatch) -> None:
    """Without an NVIDIA GPU, only the request to Slurm and the error can be tested."""
    monkeypatch.chdir(tmp_path)
    size = ("--nodelist=n8", "--ntasks-per-node=2", "--cpus-per-task=1")
    folder = f"--export=ALL,GALAMPI_SLURM={SLURM}"
    job_id = cluster.call("sbatch", "--parsable", *size, folder, SLURM / "mps.sbatch", job).strip()
    assert cluster.wait_for_end(job_id) == "FAILED"
    assert "gpu:1" in cluster.job(job_id)["TresPerNode"]
    assert "MPS is not available" in log_of(cluster, job_id)


@pytest.mark.library("doctor", launcher=LAUNCHER)
@pytest.mark.slow
def test_doctor_passes_on_a_working_cluster(cluster, job, launchers, tmp_path) -> None:
    launch = {
        "srun": ("srun", f"--mpi={srun_type()}", "--nodes=3", "--ntasks=3", "--nodelist=n1,n7,n8", "--time=3"),
        "mpirun": ("mpirun", "-n", "3"),
    }[launchers[0]]
    command = (*launch, "python", "-m", "galampi", "doctor", job, "--out", tmp_path / "new" / "run", "--json")
    for is_last in (False, False, True):
        try:
            output = cluster.call(*command)
            break
        except AssertionError as error:
            # A start by pmi2 between nodes sometimes fails or hangs while Slurm reads a request.
            if is_last or ("mpi/pmi2: " not in str(error) and "TIME LIMIT" not in str(error)):
                raise
    findings = json.loads(next(line for line in output.splitlines() if line.startswith("[{")))
    assert not [finding for finding in findings if finding["state"] == "failed"]
    by_check = {finding["check"]: finding for finding in findings}
    assert by_check.keys() == {
        *("mpi", "ranks", "binding", "speed", "window", "network", "files", "gpu", "energy", "messages"),
    }
    pairs = by_check["network"]["figures"]["pairs"]
    assert len(pairs) == (3 if launchers[0] == "srun" else 1)
    assert all(pair["put_bytes_per_s"] > 0 and pair["latency_s"] > 0 for pair in pairs)
    # MPI treats the virtual nodes as separate nodes under srun, and as one node under mpirun.
    open_mpi_transport = "osc/rdma" if srun_type() == "pmix" and launchers[0] == "srun" else "osc/sm"
    open_mpi_transport = (
        "osc/pt2pt" if open_mpi_transport == "osc/rdma" and windows_between_nodes() else open_mpi_transport
    )
    carrier = by_check["messages"]["figures"]["carrier"]
    assert carrier.startswith("ch4:") if srun_type() == "pmi2" else open_mpi_transport in carrier
    assert not list(tmp_path.rglob("*doctor*"))


def test_doctor_reports_a_wrong_mpi_type(cluster, job) -> None:
    right_type, wrong_types = ("pmi2", ["none"]) if srun_type() == "pmi2" else ("pmix", ["none", "pmi2"])
    for wrong in wrong_types:
        output = cluster.call(
            *("srun", f"--mpi={wrong}", "--ntasks=2", "--nodelist=n7", "python", "-m", "galampi", "doctor", job),
            code=1,
        )
        assert output.count("failed   launch") == 1, output
        assert " is 2, yet MPI sees 1 rank: the launcher does not belong to the MPI library in use" in output
        assert f"srun used --mpi={wrong}; under srun use --mpi={right_type}" in output


@pytest.mark.one_mpi
def test_rehearsal_reports_every_event(cluster, job, launchers, tmp_path, request) -> None:
    if not request.config.getoption("--every-event"):
        pytest.skip("takes minutes: with --every-event")
    output = cluster.galampi(
        *("submit", job, "--rehearse", "--ntasks-per-node", 1, "--nodes", 1, "--launcher", launchers[0]),
        *("--out", tmp_path / "rehearsal"),
    )
    lines = [line for line in output.splitlines() if line.startswith("  ")]
    assert len(lines) == 4, output
    assert all(" ok " in line for line in lines), output
    assert not cluster.call("squeue", "--noheader").strip()
