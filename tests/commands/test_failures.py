"""Errors and refusals of commands."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from support.commands import assert_sound, wait_for
from support.limits import DEADLOCK_S

from galampi.results import open_run

pytestmark = pytest.mark.more


def assert_one_line(command, *parts: str) -> None:
    code, output, errors = command.finish()
    lines = [line for line in errors.splitlines() if line.startswith("galampi: ")]
    assert code == 2, output + errors
    assert len(lines) == 1, errors
    assert "Traceback" not in errors
    for part in parts:
        assert part in lines[0]


@pytest.mark.slow
def test_repeated_simulator_failures_end_the_job(galampi, small_job, tmp_path) -> None:
    command = galampi(
        "train",
        small_job,
        "--out",
        tmp_path / "run",
        "--environment.id",
        "support.faulty_env:Faulty-v0",
        "--environment.max_failures",
        10,
        "--total_env_steps",
        10_000_000,
        env={"PYTHONPATH": f"{Path(__file__).parents[1]}:{os.environ.get('PYTHONPATH', '')}"},
    )
    wait_for(lambda: len(command.ranks()) == 2)
    ranks = command.ranks()
    code, _, errors = command.finish()
    assert code == 1
    assert "simulators of rank 1 have failed" in errors and "ZeroDivisionError: the simulator broke" in errors
    # No warnings of UCX follow the error.
    assert not [line for line in errors.splitlines() if "rcache" in line or " UCX " in line]
    assert open_run(tmp_path / "run").status == "failed"
    wait_for(lambda: not any(process.is_running() for process in ranks))


@pytest.mark.one_mpi
@pytest.mark.parametrize(("own", "level"), [({}, "error"), ({"UCX_LOG_LEVEL": "debug"}, "debug")])
def test_ucx_logs_only_errors_by_default(own, level) -> None:
    program = (
        "import os; from galampi import __main__ as entry, cli; cli.run = lambda words: print(words); entry.main()"
    )
    program += '; print(os.environ["UCX_LOG_LEVEL"])'
    environment = {name: value for name, value in os.environ.items() if name != "UCX_LOG_LEVEL"} | own
    done = subprocess.run(
        [sys.executable, "-c", program, "jobs"], env=environment, capture_output=True, text=True, check=True
    )
    assert done.stdout == f"['jobs']\n{level}\n"


@pytest.mark.parametrize(
    ("command", "lacking"),
    [("train", 0), ("train", 1), pytest.param("doctor", 1, marks=[pytest.mark.slow, pytest.mark.one_mpi])],
)
def test_only_rank_0_reads_the_job_file(small_job, tmp_path, command, lacking) -> None:
    (empty := tmp_path / "empty").mkdir()
    launch = ["mpirun"]
    for rank in range(2):
        folder = empty if rank == lacking else small_job.parent
        words = [command, small_job.name, "--out", tmp_path / "run", "--total_env_steps", "2000"]
        launch += [":"] * rank + ["-n", "1", "-wdir", folder, sys.executable, "-m", "galampi", *words]
    done = subprocess.run(launch, check=False, capture_output=True, text=True, timeout=DEADLOCK_S)
    error_lines = [line for line in done.stderr.splitlines() if line.startswith("galampi: ")]
    if lacking == 0:
        assert done.returncode == 2
        assert error_lines == [f"galampi: {empty / small_job.name}: cannot be read: No such file or directory"]
    else:
        assert (done.returncode, error_lines) == (0, [])


@pytest.mark.one_mpi
@pytest.mark.parametrize(
    ("first", "second"),
    [("--environment.id CartPole-v1", "--environment.id Acrobot-v1"), ("--quiet", "--quiet pendulum"), ("", "--wrong")],
)
def test_ranks_with_different_arguments_are_refused(tmp_path, first, second) -> None:
    rank = ["-n", "1", sys.executable, "-m", "galampi", "train", "--total_env_steps", "9", "--out", tmp_path / "run"]
    launch = ["mpirun", *rank, *first.split(), ":", *rank, *second.split()]
    done = subprocess.run(launch, check=False, capture_output=True, text=True, timeout=DEADLOCK_S)
    assert done.returncode == 2 and not (tmp_path / "run").exists()
    assert done.stderr.count(f"galampi: rank 1 has {second.split()[-1]!r} in its command line") == 1


def test_ranks_end_with_their_launcher(galampi, small_job, tmp_path) -> None:
    command = galampi("train", small_job, "--out", tmp_path / "run", "--total_env_steps", 10_000_000, "--quiet")
    wait_for(lambda: len(list((tmp_path / "run/checkpoint").glob("*.h5"))) == 2)
    ranks = command.ranks()
    # MPICH's proxy comes first, because it exits when mpirun dies. mpirun keeps its process id until `finish`.
    for launcher in [*{rank.parent() for rank in ranks}, psutil.Process(command.process.pid)]:
        launcher.kill()
    _, alive = psutil.wait_procs(ranks, timeout=DEADLOCK_S)
    for rank in alive:
        rank.kill()
    assert not alive
    command.finish()


# A rank whose launcher (its parent) dies after the rank starts and before it calls `exit_with_launcher`.
ORPHAN = """
import os, pathlib, sys, time, types
from galampi.runtime import launcher
launcher = os.getppid()
pathlib.Path("up").touch()
while os.getppid() == launcher:
    time.sleep(0.01)
from galampi.runtime.errors_of_ranks import exit_with_launcher
exit_with_launcher(types.SimpleNamespace(size=2, rank=1))
time.sleep(float(sys.argv[1]))
print("still here")
"""
LAUNCHER = """
import os, subprocess, sys, time
subprocess.Popen([sys.executable, "-c", *sys.argv[1:]])
while not os.path.exists("up"):
    time.sleep(0.01)
"""


@pytest.mark.one_mpi
def test_rank_ends_if_its_launcher_died_during_import(tmp_path) -> None:
    command = [sys.executable, "-c", LAUNCHER, ORPHAN, str(DEADLOCK_S)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    # The pipes close only when both the launcher and the orphan have exited.
    assert "still here" not in done.stdout
    assert "the launcher has died; this rank ends" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "parts"),
    [
        pytest.param(["--learner.gamma", 1.5], ["command line: learner.gamma is 1.5"], marks=pytest.mark.one_mpi),
        (["pong", "--environment.id", "ALE/Pnog-v5"], ["ALE/Pnog-v5", "ALE/Pong-v5"]),
        pytest.param(
            ["pong", "--environment.num_envs", 65536],
            ["environment.num_envs"],
            marks=[pytest.mark.slow, pytest.mark.one_mpi],
        ),
    ],
)
def test_train_refuses_invalid_options_in_one_line(galampi, tmp_path, arguments, parts) -> None:
    folder = tmp_path / "run"
    assert_one_line(galampi("train", *arguments, "--out", folder), *parts)
    assert not folder.exists() or not (folder / "job.h5").exists()


@pytest.mark.one_mpi
@pytest.mark.slow
def test_train_refuses_a_folder_that_holds_a_run(galampi, small_job, tmp_path) -> None:
    folder = tmp_path / "run"
    folder.mkdir()
    for name in ("slurm-7.out", ".nfs0001", "thesis.txt"):
        (folder / name).write_text("years of work")
    train = ("train", small_job, "--out", folder, "--total_env_steps", 1000)
    assert galampi(*train, ranks=None).finish()[0] == 0
    before = {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}
    assert_one_line(galampi(*train), str(folder), "holds a run", "--resume")
    (folder / "job.h5").rename(tmp_path / "job.h5")
    assert_one_line(galampi(*train, ranks=None), str(folder), "job.h5 is missing")
    (tmp_path / "job.h5").rename(folder / "job.h5")
    assert before == {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}
    assert before["thesis.txt"] == b"years of work"


@pytest.mark.one_mpi
@pytest.mark.slow
def test_train_reuses_a_folder_left_by_a_killed_start(galampi, small_job, tmp_path) -> None:
    folder = tmp_path / "run"
    folder.mkdir()
    for name in ("lock", "job.h5.part", "rank-0000.h5", "rank-0001.h5.part"):
        (folder / name).touch()
    assert galampi("train", small_job, "--out", folder, "--total_env_steps", 1000).finish()[0] == 0
    assert sorted(path.name for path in folder.glob("rank-*")) == ["rank-0000.h5", "rank-0001.h5"]


@pytest.mark.one_mpi
@pytest.mark.slow
def test_files_stay_in_place_if_an_environment_changes_directory(galampi, small_job, tmp_path) -> None:
    python_path = f"{Path(__file__).parents[1]}:{os.environ.get('PYTHONPATH', '')}"

    def run(*arguments) -> str:
        command = galampi(*arguments, ranks=None, env={"PYTHONPATH": python_path}, cwd=tmp_path)
        code, output, errors = command.finish()
        assert code == 0, errors
        return output

    train = ("train", small_job.name, "--environment.id", "support.faulty_env:Wandering-v0", "--total_env_steps")
    run(*train, 1000, "--out", "named")
    run(*train, 2000, "--out", "named", "--resume")
    run(*train, 1000)
    assert_sound(tmp_path / "named", num_ranks=1, status="finished")
    (default_out,) = (tmp_path / "runs").iterdir()
    assert_sound(default_out, num_ranks=1, status="finished")
    run("evaluate", "named", "--episodes", 2)
    run("evaluate", "named", "--episodes", 2, "--out", "own.h5")
    run("export", "named", "--policy", "policy.safetensors", "--rliable", "scores.json", "--score", "evaluation")
    assert (tmp_path / "named/evaluation.h5").exists()
    assert {"own.h5", "policy.safetensors", "scores.json"} < {path.name for path in tmp_path.iterdir()}
    assert not [path for path in tmp_path.glob("elsewhere-*/**/*") if path.is_file()]


@pytest.mark.one_mpi
def test_train_refuses_an_unwritable_folder(galampi, small_job, tmp_path) -> None:
    (tmp_path / "file").write_text("")
    assert_one_line(galampi("train", small_job, "--out", tmp_path / "file" / "run"), "cannot be written")


@pytest.mark.one_mpi
@pytest.mark.slow
def test_resume_refuses_a_folder_without_run(galampi, small_job, tmp_path) -> None:
    command = galampi("train", small_job, "--resume", "--out", tmp_path / "none", ranks=None)
    assert_one_line(command, "job.h5 is missing")


@pytest.mark.one_mpi
@pytest.mark.slow
def test_resume_refuses_the_folder_of_a_running_job(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    first = galampi("train", small_job, "--out", out, "--total_env_steps", 10_000_000, ranks=None)
    wait_for((out / "job.h5").exists)
    assert_one_line(galampi("train", small_job, "--out", out, "--resume"), "in use by a job that is still running")
    assert first.process.poll() is None


@pytest.mark.parametrize(
    "name",
    [
        "PMI_SIZE",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("OMPI_COMM_WORLD_SIZE", "SLURM_STEP_NUM_TASKS")),
    ],
)
def test_processes_of_a_foreign_launcher_are_refused(galampi, small_job, tmp_path, name) -> None:
    """Under a launcher of another MPI library, each process sees one rank only."""
    command = galampi("train", small_job, "--out", tmp_path / "run", ranks=None, env={name: "4"})
    assert_one_line(command, f"{name} is 4", "1 rank")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_one_process_in_a_large_allocation_may_train(galampi, small_job, tmp_path) -> None:
    """A shell of salloc has the size of its allocation; mpirun may start fewer ranks than a step has tasks."""
    for ranks, name in ((None, "SLURM_NTASKS"), (1, "SLURM_STEP_NUM_TASKS")):
        command = galampi(
            "train", small_job, "--out", tmp_path / "run", "--device", "cuda", ranks=ranks, env={name: "4"}
        )
        # The device error shows that the launcher check has passed.
        assert_one_line(command, "device is 'cuda'")


@pytest.mark.one_mpi
@pytest.mark.parametrize("launcher", ["OMPI_COMM_WORLD", pytest.param("PMI", marks=pytest.mark.slow)])
def test_doctor_prints_once_under_a_foreign_launcher(galampi, small_job, launcher) -> None:
    """Open MPI's mpirun with MPICH, or Slurm without a PMI: only the first process prints."""
    for rank in (0, 1):
        environment = {f"{launcher}_SIZE": "2", f"{launcher}_RANK": str(rank)}
        code, output, errors = galampi("doctor", small_job, ranks=None, env=environment).finish()
        assert code == 1, errors
        assert output.count("failed   launch ") == (rank == 0)


@pytest.mark.one_mpi
@pytest.mark.parametrize(
    "words",
    [
        ("train", "cartpole", "--out", "run"),
        *(pytest.param(words, marks=pytest.mark.slow) for words in (("doctor", "cartpole"), ("simulate",))),
    ],
)
def test_missing_mpi_library_is_reported_in_one_line(galampi, tmp_path, monkeypatch, words) -> None:
    monkeypatch.chdir(tmp_path)
    command = galampi(*words, ranks=None, env={"MPI4PY_LIBMPI": "/nowhere/libmpi.so"})
    assert_one_line(command, "no MPI library can be loaded", "pip install '.[mpich]'", "/nowhere/libmpi.so")


@pytest.mark.one_mpi
@pytest.mark.promise
def test_doctor_lists_failures_with_advice(galampi, small_job) -> None:
    code, output, errors = galampi("doctor", small_job, "--device", "cuda", "--out", "/proc/run").finish()
    assert code == 1, errors
    lines = output.splitlines()
    for wrong in ("speed", "files", "gpu"):
        (at,) = (i for i, line in enumerate(lines) if line.startswith(f"failed   {wrong} "))
        assert lines[at + 1].startswith(" " * 22)
    assert lines[-1].endswith(", 3 failed")


@pytest.mark.one_mpi
@pytest.mark.parametrize(("arguments", "once"), [(["report", "-h"], "usage:"), (["--version"], "galampi ")])
def test_help_is_printed_once(galampi, arguments, once) -> None:
    code, out, _ = galampi(*arguments, ranks=3).finish()
    assert code == 0
    assert out.count(once) == 1


@pytest.mark.one_mpi
@pytest.mark.parametrize(("num_on_node", "components"), [("4", "^ucx"), ("2", "None")])
def test_open_mpi_chooses_the_component_for_windows_between_nodes(num_on_node, components) -> None:
    program = "import os; from galampi.runtime import launcher; launcher.prepare_libraries()"
    program += '; print(os.environ.get("OMPI_MCA_osc"))'
    sizes = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_SIZE": num_on_node}
    done = subprocess.run([sys.executable, "-c", program], env=sizes, capture_output=True, text=True, check=True)
    assert done.stdout == f"{components}\n"
