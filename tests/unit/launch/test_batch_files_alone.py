"""Batch files without Slurm: they run with scripts in the place of Slurm's commands, MPI and Python."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.limits import DEADLOCK_S

SLURM = Path(__file__).parents[3] / "slurm"
TRAIN = "python -m galampi train"
# The stand-in for Python runs the program of requeue.sbatch for real, but without its sleeps.
REQUEUE = f"""[[ $2 != galampi.launch.requeue ]] || exec {sys.executable} -c '
import runpy, time
time.sleep = lambda seconds: None
runpy.run_module("galampi.launch.requeue", run_name="__main__")' "${{@:3}}"
"""


class Stage:
    """A folder for a batch file to run in. Every command it calls is recorded.

    Attributes:
        folder: The current folder.
        calls: Recorded commands, one per line.
        log: Output file of the batch file and its commands.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.called = folder / "calls"
        self.log = folder / "log"
        for name in ("galampi", "srun", "mpirun", "scontrol", "flock", "sleep"):
            self.stub(name, "")
        # By default, `status` reports a run that has not ended.
        self.stub("python", 'case "$*" in *"status --failed"*) exit 1 ;; *) exit 4 ;; esac')

    @property
    def calls(self) -> list[str]:
        return self.called.read_text().splitlines() if self.called.exists() else []

    @property
    def requeued(self) -> list[str]:
        """Job ids of all `scontrol requeue` calls, including retries."""
        return [call.removeprefix("scontrol requeue ") for call in self.calls if call.startswith("scontrol requeue ")]

    def stub(self, name: str, body: str) -> None:
        """Replace a command with a script that records the call and runs the shell code `body`."""
        path = self.folder / "bin" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(f'#!/bin/bash\n{REQUEUE * (name == "python")}echo "{name} $*" >>"$CALLS"\n{body}\n')
        path.chmod(0o755)

    def begin_run(self) -> None:
        (self.folder / "run").mkdir()
        (self.folder / "run/job.h5").write_text("as it was")

    def run(self, name: str, *arguments: str, restarts: int = 0, **variables: str) -> int:
        """Run a batch file with Slurm's variables, overridden by `variables`, and return its exit code."""
        # The job must not inherit these variables from the shell that runs the tests.
        foreign = ("GALAMPI_", "SLURM_", "SBATCH_", "OMPI_MCA_")
        environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(foreign)},
            "PATH": f"{self.folder / 'bin'}:/usr/bin:/bin",
            "CALLS": str(self.called),
            "GALAMPI_SLURM": str(SLURM),
            "SLURM_JOB_ID": "7",
            "SLURM_NTASKS": "2",
            "SLURM_NNODES": "1",
            "SLURM_RESTART_COUNT": str(restarts),
            **variables,
        }
        # Append, as Slurm does with --open-mode=append.
        with self.log.open("a") as log:
            return subprocess.run(
                ["bash", SLURM / f"{name}.sbatch", *arguments],
                **{"cwd": self.folder, "env": environment, "stdout": log, "stderr": log, "timeout": DEADLOCK_S},
                check=False,
            ).returncode


@pytest.fixture
def stage(tmp_path) -> Stage:
    return Stage(tmp_path)


# Shell code with which a stub launcher begins a run.
BEGIN = 'echo begun >>"run/job.h5"'


@pytest.mark.parametrize(("restarts", "code", "requeued"), [(0, 2, 0), (1, 0, 1), (2, 3, 0)])
def test_batch_job_waits_for_a_run_in_use(stage, restarts, code, requeued) -> None:
    """The run is not marked as failed, because another job is still training it."""
    stage.begin_run()
    stage.stub("flock", "exit 1")
    assert stage.run("requeue", "job.toml", "run", restarts=restarts, GALAMPI_MAX_RESTARTS="2") == code
    assert stage.calls.count("scontrol requeue 7") == requeued
    assert not [call for call in stage.calls if TRAIN in call or "--failed" in call]


def test_batch_job_trains_without_file_locks(stage) -> None:
    stage.begin_run()
    stage.stub("flock", "exit 71")
    stage.run("requeue", "job.toml", "run")
    assert any(f"{TRAIN} --out run --resume" in call for call in stage.calls)


def test_batch_job_keeps_existing_files(stage) -> None:
    (stage.folder / "run").mkdir()
    names = {"lock", "job.h5.part", "rank-0000.h5"}
    for name in names:
        (stage.folder / "run" / name).touch()
    stage.run("requeue", "job.toml", "run")
    assert {path.name for path in (stage.folder / "run").iterdir()} == names


@pytest.mark.parametrize(
    ("begin", "code", "restarts", "ended", "requeued"),
    [
        (BEGIN, 137, 0, 0, 1),
        (BEGIN, 137, 2, 3, 0),
        (BEGIN, 9, 0, 0, 1),
        # The launcher was killed before a run began, so the job is not requeued.
        ("", 137, 0, 137, 0),
        (BEGIN, 1, 0, 1, 0),
    ],
)
def test_killed_launcher_requeues_the_job(stage, begin, code, restarts, ended, requeued) -> None:
    stage.begin_run()
    stage.stub("srun", f'case "$*" in *"{TRAIN}"*) {begin or ":"}; exit {code} ;; esac')
    assert stage.run("requeue", "job.toml", "run", restarts=restarts, GALAMPI_MAX_RESTARTS="2") == ended
    assert stage.calls.count("scontrol requeue 7") == requeued
    assert any("status --failed run" in call for call in stage.calls) == (ended == code)


@pytest.mark.parametrize(("code", "ended"), [(137, 137), (143, 143), (4, 4), (0, 1)])
def test_failed_run_is_not_requeued(stage, code, ended) -> None:
    """The exit code of the launcher depends on the signal that ends the other ranks after MPI_Abort."""
    stage.begin_run()
    stage.stub("srun", f'case "$*" in *"{TRAIN}"*) {BEGIN}; exit {code} ;; esac')
    stage.stub("python", "exit 1")
    assert stage.run("requeue", "job.toml", "run") == ended
    assert not [call for call in stage.calls if "scontrol requeue" in call]


@pytest.mark.parametrize("signal", ["USR1", "TERM"])
def test_signal_before_the_launcher_starts_requeues(stage, signal) -> None:
    stage.begin_run()
    stage.stub("srun", f'case "$*" in *--mpi=none*) kill -{signal} "$PPID" ;; esac')
    assert stage.run("requeue", "job.toml", "run", restarts=1) == 0
    assert stage.calls.count("scontrol requeue 7") == 1
    assert not [call for call in stage.calls if TRAIN in call]


# Answers of `scontrol ping` for a reachable and an unreachable controller.
UP, DOWN = ("echo 'Slurmctld(primary) at head is UP'", "echo 'Slurmctld(primary) at head is DOWN'; exit 1")


def refuse(stage: Stage, times: int, ping: str) -> None:
    """Make the first `times` requeue requests fail."""
    requeue = f'(($(grep -c "^scontrol requeue" "$CALLS") > {times}))'
    stage.stub("scontrol", f'case "$*" in ping) {ping} ;; requeue*) {requeue} ;; esac')


@pytest.mark.parametrize(("refusals", "code", "tries"), [(0, 0, 1), (2, 0, 3), (3, 0, 4), (6, 3, 6)])
def test_refused_requeue_is_retried(stage, refusals, code, tries) -> None:
    """The batch file retries at once, and again after training has stopped."""
    refuse(stage, refusals, UP)
    stage.stub("srun", 'kill -TERM "$PPID"; /bin/sleep 0.5')
    assert stage.run("requeue", "job.toml", "run") == code
    assert stage.requeued == ["7"] * tries
    assert ("submit it again with the same folder, or with --chain" in stage.log.read_text()) == (refusals > 2)


@pytest.mark.more
@pytest.mark.parametrize("name", ["requeue", "preempt", "array", "sweep"])
@pytest.mark.parametrize(
    ("fields", "requeued", "message"),
    [
        ("Reason=None Restarts=0", [], "cancelled; "),
        ("Reason=None Restarts=1", [], "back to the queue"),
        ("Reason=TimeLimit Restarts=0", ["7"], "back to the queue"),
        ("Reason=None Restarts=0 EndTime=2026-01-01T00:00:00 PreemptTime=2026-01-01T00:00:00", ["7"], "back to the"),
        ("Reason=None Restarts=0 EndTime=2026-01-01T00:00:09 PreemptTime=2026-01-01T00:00:00", [], "cancelled; "),
    ],
)
def test_only_scancel_keeps_an_ending_job_from_the_queue(stage, name, fields, requeued, message) -> None:
    """Slurm shows these after scancel, scontrol requeue, a time limit, a preemption, and scancel in a grace time."""
    stage.stub("scontrol", 'case "$*" in *show*) cat job ;; esac')
    (stage.folder / "job").write_text("JobId=7 JobState=RUNNING Reason=None Restarts=0")
    stage.stub("srun", f'echo "JobId=7 JobState=COMPLETING {fields}" >job; kill -TERM "$PPID"')
    stage.run(name, "1", SLURM_ARRAY_JOB_ID="5", SLURM_ARRAY_TASK_ID="0")
    assert stage.requeued == requeued
    assert stage.log.read_text().count(message) == 1


@pytest.mark.parametrize(
    ("reason", "array", "cancelled"),
    [
        ("None", {}, ["scancel 8", "scancel 9"]),
        ("None", {"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2"}, ["scancel 8_2", "scancel 9_2"]),
        ("TimeLimit", {}, []),
        ("NodeDown", {}, []),
    ],
)
def test_scancel_ends_the_later_jobs_of_a_chain(stage, reason, array, cancelled) -> None:
    stage.stub("scontrol", f'echo "JobId=7 JobState=COMPLETING Reason={reason}"')
    jobs = "printf '%s\\n' '9 afterany:3,afterany:8_*(unfulfilled)' '8 afterany:7' '6 afterany:5'"
    # The jobs wait in a hidden partition, and the user's variable would show only running jobs.
    stage.stub("squeue", f'case "$SQUEUE_STATES$*" in --*--all*) {jobs};; esac')
    stage.stub("scancel", "")
    stage.run("requeue", "job.toml", "run", GALAMPI_CHAIN="1/3", SLURM_JOB_NAME="a", SQUEUE_STATES="R", **array)
    assert [call for call in stage.calls if call.startswith("scancel")] == cancelled


@pytest.mark.more
def test_requeue_waits_for_the_slurm_controller(stage) -> None:
    refuse(stage, 20, DOWN)
    stage.stub("python", "exit 3")
    assert stage.run("requeue", "job.toml", "run") == 0
    assert stage.requeued == ["7"] * 21


@pytest.mark.parametrize(
    ("array_variables", "requeued"),
    [
        ({"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2"}, "7_2"),
        ({"SLURM_ARRAY_JOB_ID": "5", "SLURM_ARRAY_TASK_ID": "2"}, "7"),
        ({}, "7"),
    ],
)
def test_requeue_names_the_right_job_or_array_task(stage, array_variables, requeued) -> None:
    """An array task may have the array's own job id. A job may also inherit the restart count of its submitter."""
    stage.stub("python", "exit 3")
    stage.stub("scontrol", 'case "$*" in *show*) echo "JobId=7 Requeue=1 Restarts=1 BatchFlag=1" ;; esac')
    assert stage.run("requeue", "job.toml", "run", restarts=20, **array_variables) == 0
    assert "restart 1 of at most 20" in stage.log.read_text()
    assert stage.requeued == [requeued]


NAMES = ["array", "mpirun", "mps", "plain", "preempt", "requeue", "sweep"]


@pytest.mark.parametrize("name", NAMES)
def test_batch_files_refuse_to_run_without_slurm(stage, name) -> None:
    """The batch file prints a one-line reason, even on a login node that could run the training."""
    without = dict.fromkeys(("SLURM_JOB_ID", "SLURM_NTASKS", "SLURM_NNODES", "SLURM_RESTART_COUNT"), "")
    assert stage.run(name, **without) != 0
    (line,) = stage.log.read_text().splitlines()
    assert "submit this file with sbatch" in line
    assert not stage.calls


@pytest.mark.parametrize("name", ["plain", "mpirun", "requeue"])
@pytest.mark.parametrize("osc", [None, "", "rdma"])
def test_job_steps_inherit_the_environment(stage, name, osc) -> None:
    for command in ("srun", "mpirun"):
        stage.stub(command, 'echo "$SLURM_EXPORT_ENV,${OMPI_MCA_osc-unset}" >steps')
    stage.run(name, "job.toml", "run", SLURM_EXPORT_ENV="NONE", **({} if osc is None else {"OMPI_MCA_osc": osc}))
    assert (stage.folder / "steps").read_text() == f"ALL,{'unset' if osc is None else osc}\n"


@pytest.mark.parametrize(
    ("name", "resume"), [("plain", "--resume=auto"), ("mpirun", "--resume=auto"), ("requeue", "--resume")]
)
def test_batch_job_resumes_an_existing_run(stage, name, resume) -> None:
    stage.begin_run()
    stage.run(name, "job.toml", "run", "--seed", "7")
    (call,) = [call for call in stage.calls if TRAIN in call]
    assert f"--out run {resume} --seed 7" in call


@pytest.mark.parametrize("name", ["plain", "mpirun", "requeue"])
def test_missing_virtual_environment_is_reported_in_one_line(stage, name) -> None:
    (stage.folder / "bin/galampi").unlink()
    assert stage.run(name, "job.toml", "run") == 2
    (line,) = stage.log.read_text().splitlines()
    assert ".venv-mpich/bin/activate: No such file" in line


OUT_OF_MEMORY = [
    "slurmstepd-n1: error: Detected 1 oom-kill event(s) in StepId=7.0. Some of your processes may have been killed",
    "slurmstepd: error: Detected 2 oom_kill events in StepId=7.0. Some of the step tasks have been OOM Killed.",
    "srun: error: n1: task 1: Out Of Memory",
]


@pytest.mark.more
@pytest.mark.parametrize("line", OUT_OF_MEMORY)
@pytest.mark.parametrize("status", [1, 4])
def test_out_of_memory_requeues_the_job(stage, line, status) -> None:
    """The job is requeued although srun returns 1, whether or not another rank has marked the run as failed."""
    stage.stub("python", f"exit {status}")
    stage.stub("srun", f'case "$*" in *"{TRAIN}"*) mkdir -p run; {BEGIN}; echo "{line}" >&2; exit 1 ;; esac')
    assert stage.run("requeue", "job.toml", "run") == 0
    assert "killed; there was not enough memory" in stage.log.read_text()
    # The old out-of-memory line in the log does not affect the next start.
    stage.stub("srun", f'case "$*" in *"{TRAIN}"*) {BEGIN}; exit 1 ;; esac')
    assert stage.run("requeue", "job.toml", "run") == 1
    assert stage.requeued == ["7"]


@pytest.mark.parametrize("code", [1, 9, 137])
def test_full_disk_does_not_requeue_the_job(stage, code) -> None:
    stage.begin_run()
    (stage.folder / "run/.room").symlink_to("/dev/full")
    stage.stub("srun", f'case "$*" in *"{TRAIN}"*) {BEGIN}; exit {code} ;; esac')
    assert stage.run("requeue", "job.toml", "run") == 1
    assert "run cannot be written, its disk is full perhaps" in stage.log.read_text()
    assert not stage.requeued


def test_preemption_is_recognized_with_any_time_format_of_the_user(stage) -> None:
    since = 'if [[ ${SLURM_TIME_FORMAT:-standard} == standard ]]; then date +%FT%T; else date "+$SLURM_TIME_FORMAT"; fi'
    stage.stub("scontrol", f'case "$*" in *show*) echo "JobId=7 PreemptTime=$({since}) Restarts=0" ;; esac')
    stage.stub("srun", "exit 143")
    assert stage.run("requeue", "job.toml", "run", SLURM_TIME_FORMAT="%a %T") == 0
    assert stage.requeued == ["7"]


@pytest.mark.parametrize(
    ("chain", "status", "code", "trains", "message"),
    [
        ("1/2", 3, 0, True, "the next job of the chain goes on"),
        ("2/2", 3, 3, True, "given up"),
        ("2/2", 2, 3, True, "lost without an error"),
        ("2/2", 0, 0, False, ""),
        ("2/2", 1, 1, False, ""),
    ],
)
def test_chained_jobs_are_not_requeued(stage, chain, status, code, trains, message) -> None:
    stage.stub("python", f"exit {status}")
    train = f'case "$*" in *"{TRAIN}"*) mkdir -p run; {BEGIN} ;; esac'
    stage.stub("srun", f'echo "${{GALAMPI_CHAIN-unset}}" >>chain; {train}')
    assert stage.run("requeue", "job.toml", "run", GALAMPI_CHAIN=chain) == code
    assert message in stage.log.read_text()
    assert any(TRAIN in call for call in stage.calls) == trains
    assert not stage.requeued
    if trains:
        # A job submitted from this job does not inherit the chain.
        assert set((stage.folder / "chain").read_text().split()) == {"unset"}


@pytest.mark.parametrize(
    ("name", "launcher"), [("plain", "srun"), ("mpirun", "mpirun"), ("requeue", "srun"), ("preempt", "srun")]
)
def test_batch_files_accept_job_folder_and_settings(stage, name, launcher) -> None:
    stage.run(name, "my job.toml", "my run", "--seed", "7")
    (call,) = [call for call in stage.calls if TRAIN in call]
    assert call.startswith(launcher)
    assert f"{TRAIN} my job.toml --out my run" in call
    assert call.endswith(" --seed 7")
    stage.run(name)
    assert any(f"{TRAIN} cartpole-a2c --out runs/galampi-7" in call for call in stage.calls)


@pytest.mark.parametrize("arguments", [["job.toml"], ["job.toml", "run"], ["job.toml", "run", "--seed", "7"]])
def test_preempt_saves_every_1000_updates_by_default(stage, arguments) -> None:
    stage.run("preempt", *arguments)
    stage.run("preempt", "job.toml", "run", "--checkpoint.every_updates", "5")
    plain, overridden = [call for call in stage.calls if TRAIN in call]
    assert " --checkpoint.every_updates 1000" in plain
    assert overridden.endswith(" --checkpoint.every_updates 1000 --checkpoint.every_updates 5")


@pytest.mark.parametrize(
    ("text", "is_kept"),
    [
        ("[checkpoint]\nevery_updates = 200 # of updates\nevery_s = 300.0\n", True),
        ("[checkpoint]\nkeep_every_updates = 5\nevery_updates = 1_000\n", False),
        ("[checkpoint]\nevery_updates = 5000\n", False),
        ("[record]\nevery_updates = 10\n[ checkpoint ] # saved\nevery_s = 9.0\nevery_updates=5000\n", False),
        ("checkpoint.every_updates = 200\n[record]\nevery_updates = 5000\n", True),
        ("checkpoint = { keep_every_updates = 7, every_updates = 200 }\n", True),
        ("[checkpoint]\r\nevery_updates = 200\r\n", True),
        ('["checkpoint"]\n"every_updates" = 200\n', True),
        ("checkpoint = { keep_every_updates = 200 }\nevery_updates = 7\n", False),
    ],
)
def test_preempt_keeps_more_frequent_checkpoints_of_the_job(stage, text, is_kept) -> None:
    job = stage.folder / "seed=3.toml"
    job.write_text(f"seed = 1\n{text}", newline="")
    stage.run("preempt", str(job), "run")
    (call,) = [call for call in stage.calls if TRAIN in call]
    assert ("--checkpoint.every_updates" in call) != is_kept


@pytest.mark.parametrize("name", [None, "preempt"])
def test_sweep_trains_with_the_given_batch_file(stage, name) -> None:
    (stage.folder / "sweep/jobs").mkdir(parents=True)
    (stage.folder / "sweep/jobs/12-seed-3.toml").touch()
    given = [] if name is None else [str(SLURM / f"{name}.sbatch")]
    stage.run("sweep", "sweep", "10", *given, SLURM_ARRAY_JOB_ID="7", SLURM_ARRAY_TASK_ID="2")
    (call,) = [call for call in stage.calls if TRAIN in call]
    assert f"{TRAIN} sweep/jobs/12-seed-3.toml --out sweep/seed-3" in call
    assert ("--checkpoint.every_updates" in call) == (name == "preempt")


def test_mps_is_started_by_train(stage) -> None:
    stage.run("mps", "job.toml", "run")
    stage.run("mps", "job.toml", "run", "--device", "auto")
    calls = [call for call in stage.calls if call.startswith("srun") and TRAIN in call]
    assert [call.partition(" --device ")[2] for call in calls] == ["cuda-mps", "cuda-mps --device auto"]


def test_resume_that_trains_nothing_is_not_requeued(stage) -> None:
    stage.begin_run()
    stage.stub("python", "exit 3")
    assert stage.run("requeue", "job.toml", "run", "--max_time_s", "3") == 0
    assert not stage.requeued and "nothing was trained" in stage.log.read_text()


@pytest.mark.parametrize("name", ["plain", "requeue"])
@pytest.mark.parametrize(
    ("default", "given", "used"),
    [("cray_shasta", "", "cray_shasta"), ("cray_shasta", "pmix", "pmix"), ("none", "", "pmi2")],
)
def test_cray_keeps_its_default_pmi_type(tmp_path, name, default, given, used) -> None:
    stage = Stage(tmp_path)
    stage.stub("scontrol", f'[[ $* != "show config" ]] || echo "MpiDefault              = {default}"')
    stage.run(name, "cartpole", "run", GALAMPI_MPI=given)
    assert next(call for call in stage.calls if TRAIN in call).startswith(f"srun --mpi={used} ")


def test_ranks_and_status_run_in_a_container(stage) -> None:
    stage.stub("apptainer", "")
    assert stage.run("requeue", "job.toml", "run", GALAMPI_PYTHON="apptainer exec 'my.sif' python") == 0
    assert stage.calls[-2].endswith(f" apptainer exec my.sif {TRAIN} job.toml --out run")
    assert stage.calls[-1] == "apptainer exec my.sif python -m galampi status run"


def test_program_of_requeue_needs_only_the_standard_library() -> None:
    code = "import sys; old = {*sys.modules}; import galampi.launch.requeue.__main__; print(*{*sys.modules} - old)"
    names = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {name.partition(".")[0] for name in names} - sys.stdlib_module_names == {"galampi"}
