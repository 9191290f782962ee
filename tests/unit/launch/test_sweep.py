import errno
import fcntl
import os
import shlex
import time
from pathlib import Path
from types import SimpleNamespace

import h5py
import pytest

from galampi.cli import run
from galampi.errors import UserError
from galampi.job import Job, load_job
from galampi.job.shipped_files import DEFAULT_JOB
from galampi.launch import local_sweep, rehearsal, run_state
from galampi.launch import sweep_folder as sweep
from galampi.launch.local_sweep import SweepDisplay
from galampi.launch.slurm import Notice, QueueError
from galampi.launch.status import describe_folders
from galampi.launch.sweep_combinations import combinations, parse_axes
from galampi.results.job_file import JobFile

MAKES_THE_FOLDER = ["sh", "-c", 'while [ "$1" != --out ]; do shift; done; mkdir "$2"', "sh"]
"""A launcher that only creates the folder of its run."""


def make(folder: Path, num_seeds: int = 3) -> Path:
    job = folder / "job.toml"
    job.write_text("seed = 1")
    axes = parse_axes(["environment.id=ALE/Pong-v5,CartPole-v1"], num_seeds, 1)
    sweep.lay_out(folder / "sweep", combinations(job, {}, axes))
    return folder / "sweep"


def print_lines(lines: list[str]) -> str:
    """Return a shell command that prints lines."""
    return f"printf '%s\\n' {shlex.join(lines)}"


def test_axes_are_parsed() -> None:
    axes = parse_axes(["network.hidden_sizes=[64,64],[32]", "gossip.method=gala,none"], 2, 5)
    assert axes == {"network.hidden_sizes": ["[64,64]", "[32]"], "gossip.method": ["gala", "none"], "seed": ["5", "6"]}
    tables = parse_axes(["environment.kwargs={a=1,b={c=[1,2]}},{a='x,]'}"], None, 1)
    assert tables == {"environment.kwargs": ["{a=1,b={c=[1,2]}}", "{a='x,]'}"]}


@pytest.mark.parametrize(
    ("sweeps", "num_seeds", "match"),
    [
        (["seed"], None, "KEY=VALUE"),
        (["seed="], None, "KEY=VALUE"),
        (["seed=1,,2"], None, "KEY=VALUE"),
        (["seed=1,2,"], None, "KEY=VALUE"),
        (['name=a"b,c'], None, "KEY=VALUE"),
        (["environment.kwargs={a=1,b=2"], None, "KEY=VALUE"),
        (["seed=1,1"], None, "twice"),
        (["seed=1", "seed=2"], None, "swept twice"),
        (["seed=1"], 3, "exclude each other"),
        ([], 0, "at least 1"),
    ],
)
def test_invalid_axes_are_refused(sweeps, num_seeds, match) -> None:
    with pytest.raises(UserError, match=match):
        parse_axes(sweeps, num_seeds, 1)


def test_run_names_keep_a_minus() -> None:
    axes = parse_axes(["environment.kwargs.goal=-1,1,-0.5,0"], None, 1)
    assert [*combinations(DEFAULT_JOB, {}, axes)] == ["goal--1", "goal-1", "goal--0.5", "goal-0"]


def test_same_command_continues_its_sweep(tmp_path, monkeypatch) -> None:
    """The jobs compare equal even with modules named without a job file, and with NaN values."""
    overrides = {
        "environment.id": "CartPole-v1",
        "environment.wrappers": '["gymnasium.wrappers:TimeAwareObservation"]',
        "environment.kwargs.x": "nan",
    }
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "sweep"
    local_sweep.lay_out_or_compare(folder, None, overrides, ["learner.gamma=0.9,0.99"], None)
    jobs = [load_job(run.job_file) for run in sweep.read_sweep(folder)]
    assert [job.modules_folder for job in jobs] == [str(tmp_path)] * 2
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    local_sweep.lay_out_or_compare(folder, None, overrides, ["learner.gamma=0.9,0.99"], None)
    for other in (["learner.gamma=0.9"], ["learner.gamma=0.9,0.98"]):
        with pytest.raises(UserError, match=r"holds another sweep, in which gamma-0\.9\d? differs"):
            local_sweep.lay_out_or_compare(folder, None, overrides, other, None)


def test_sweep_without_a_folder_is_refused(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(
        UserError, match="cartpole: is a job; give the folder of the sweep first, as `sweep runs/cartpole car"
    ):
        run(["sweep", "cartpole", "--array-seeds", "2"])
    assert not (tmp_path / "cartpole").exists()


def test_files_of_a_sweep_are_not_runs(tmp_path) -> None:
    folder = make(tmp_path)
    for name in (sweep.OPTIONS, sweep.SUBMISSIONS):
        (folder / name).touch()
        assert sweep.run_folders(folder / name) == []


def test_modules_folder_is_relative_to_the_current_folder(tmp_path, monkeypatch, capsys) -> None:
    """The path is not relative to the job file, nor to the run folder where the job is loaded again."""
    (tmp_path / "jobs").mkdir()
    (tmp_path / "jobs/job.toml").write_text("environment.id = 'my_env:Maze'\n")
    (tmp_path / "mods").mkdir()
    (tmp_path / "mods/my_env.py").write_text("")
    monkeypatch.chdir(tmp_path)
    assert run(["submit", "jobs/job.toml", "--modules_folder", "mods", "--out", "runs/x", "--dry-run"]) == 0
    assert f"--modules_folder {tmp_path}/mods" in capsys.readouterr().out


def test_rehearsal_refuses_the_folder_of_another(tmp_path) -> None:
    JobFile.create(tmp_path / "out/limit", {"job_toml": ""}, 2)
    with pytest.raises(UserError, match="out/limit: holds the run of an earlier rehearsal"):
        run(["submit", "cartpole", "--rehearse", "--out", str(tmp_path / "out")])


# Final job state codes, from `man squeue`.
FINAL_STATES = [
    *("BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED"),
    *("REVOKED", "TIMEOUT"),
]


@pytest.mark.parametrize("code", [0, 1])
def test_rehearsal_names_the_jobs_that_it_could_not_cancel(program, tmp_path, capsys, code) -> None:
    program("scancel", f'echo "$*" >>{tmp_path}/cancelled; exit {code}')
    rehearsal.cancel(["7", "8"])
    assert (tmp_path / "cancelled").read_text() == "--quiet 7 8\n"
    assert ("7 8; scancel them" in capsys.readouterr().out) == bool(code)


@pytest.mark.parametrize(("state", "goes_on"), [("PENDING", True), ("EXPEDITING", True), ("REQUEUE_HOLD", False)])
def test_rehearsal_accepts_a_job_that_waits_unless_it_is_held(program, tmp_path, monkeypatch, state, goes_on) -> None:
    JobFile.create(tmp_path / "limit", {"num_restarts": 0}, 1)
    (tmp_path / "limit/checkpoint/previous").mkdir(parents=True)
    (tmp_path / "limit/checkpoint/previous/rank-0000.h5").touch()
    queue = tmp_path / "queue"
    queue.write_text("7 N/A RUNNING\n")
    program("squeue", f"cat {queue}")
    program("scancel", f'if [ "$1" != --quiet ]; then echo 7 N/A {state}; fi >{queue}')
    monkeypatch.setattr(rehearsal, "_PERIOD_S", 0.0)
    monkeypatch.setattr(rehearsal, "_TIMEOUT_S", 0.0)
    assert rehearsal.rehearse(tmp_path, {"limit": ["7"]}, Notice()) == goes_on


def test_job_that_slurm_has_forgotten_has_ended(program, tmp_path, monkeypatch, capsys) -> None:
    program("squeue", "")
    program("scancel", "")
    monkeypatch.setattr(rehearsal, "_PERIOD_S", 0.0)
    assert not rehearsal.rehearse(tmp_path, {"limit": ["7"]}, Notice())
    assert "its job ended before it had trained: COMPLETED" in capsys.readouterr().out


def test_display_shows_runs_added_later(tmp_path, capsys) -> None:
    folder = make(tmp_path, num_seeds=1)
    with SweepDisplay(sweep.read_sweep(folder)) as display:
        jobs = {each.name: load_job(each.job_file) for each in sweep.read_sweep(folder)}
        sweep.change(folder, {**jobs, "another": Job()})
        (another,) = (each for each in sweep.read_sweep(folder) if each.name == "another")
        display.begin(another, "begins")
        display.update()
        display.end(another)
    assert "another: missing; 0 of 3 runs done" in capsys.readouterr().out


def test_display_survives_a_closed_pipe(tmp_path, monkeypatch) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as stream:
        monkeypatch.setattr("sys.stdout", stream)
        monkeypatch.setattr("sys.__stdout__", stream)
        with SweepDisplay(sweep.read_sweep(make(tmp_path))) as display:
            display.log("begins")
            display.log("continues")
        print("what comes after", flush=True)


def test_sweep_continues_when_slurm_answers_again(tmp_path, monkeypatch, capsys) -> None:
    folder = make(tmp_path, num_seeds=1)
    answers = iter([True, True, False, False, True, False])
    read = sweep.read_sweep

    def read_sweep(asked: Path) -> list[sweep.SweptRun]:
        if not next(answers, True):
            raise QueueError("squeue refused: no controller")
        return read(asked)

    monkeypatch.setattr(sweep, "read_sweep", read_sweep)
    monkeypatch.setattr(local_sweep, "_PERIOD_S", 0.01)
    monkeypatch.setattr(local_sweep, "_RETRY_S", 0.02)
    ended = []
    is_stopped = local_sweep._train(folder, MAKES_THE_FOLDER, 1, ended.append)
    assert not is_stopped and len(ended) == 2
    assert sorted(path.name for path in folder.iterdir() if "seed" in path.name) == [
        "CartPole-v1_seed-1",
        "Pong-v5_seed-1",
    ]
    lines = capsys.readouterr().out.splitlines()
    # Each outage of Slurm prints one line.
    assert (
        len([line for line in lines if line.endswith("no controller; retrying until the states of the runs are known")])
        == 2
    )


def test_equal_combinations_are_refused(tmp_path) -> None:
    with pytest.raises(UserError, match=r"gamma-0\.9 and gamma-0\.90 are the same job"):
        combinations(DEFAULT_JOB, {}, {"learner.gamma": ["0.9", "0.90"]})


@pytest.mark.parametrize("name", [sweep.OPTIONS, sweep.SUBMISSIONS])
@pytest.mark.parametrize("text", ['{"job_id": "1", "off', '{"job_id": "1"}\n', "[]\n"])
def test_damaged_file_of_a_sweep_takes_one_line(tmp_path, name, text) -> None:
    folder = make(tmp_path)
    (folder / name).write_text(text)
    read = sweep.last_options if name == sweep.OPTIONS else sweep.read_sweep
    with pytest.raises(UserError, match=f"{name}: damaged: ") as raised:
        read(folder)
    assert "\n" not in str(raised.value)


def test_another_folder_named_jobs_is_not_a_sweep(tmp_path, capsys) -> None:
    (tmp_path / "jobs").mkdir()
    (tmp_path / "jobs/mine-1.toml").write_text("")
    assert not sweep.is_sweep(tmp_path)
    assert sweep.run_folders(tmp_path) == [tmp_path]
    with pytest.raises(UserError, match="has a folder `jobs` that does not belong to a sweep"):
        sweep.lay_out(tmp_path, {})


def test_each_combination_has_a_job_file(tmp_path) -> None:
    folder = make(tmp_path)
    names = sorted(path.name for path in (folder / "jobs").iterdir())
    assert len(names) == 6
    assert names[0] == "0-Pong-v5_seed-1.toml"
    assert names[5] == "5-CartPole-v1_seed-3.toml"
    with pytest.raises(UserError, match="holds a sweep"):
        make(tmp_path)


def test_state_of_a_run_comes_from_its_files_and_the_queue(tmp_path, program) -> None:
    folder = make(tmp_path)
    for index, status in {0: "finished", 1: "running", 2: "running", 3: "failed", 5: "stopped"}.items():
        name = next((folder / "jobs").glob(f"{index}-*")).stem.partition("-")[2]
        JobFile.create(folder / name, {}, 1)
        JobFile.set_status(folder / name, status)
    sweep.record_submission(folder, "70", 0)
    program("squeue", print_lines(["70 1 RUNNING"]))
    assert sweep.read_sweep(folder)[5].state == "stopped"
    program("squeue", print_lines(["70 1 RUNNING", "70 5 PENDING", "71 2 RUNNING", "72 N/A RUNNING"]))
    states = [run.state for run in sweep.read_sweep(folder)]
    assert states == ["done", "running", "lost", "failed", "missing", "queued"]
    assert describe_folders([folder], failed=False)[1] == 1
    # `SWEEP/*` also names folders and files that are not runs.
    text, code = describe_folders(sorted(folder.iterdir()), failed=False)
    assert (len(text.splitlines()), code) == (5, 4)
    # A job that has printed something and left no run has failed.
    (folder / "logs" / "70_4.log").touch()
    assert sweep.read_sweep(folder)[4].state == "failed"


@pytest.mark.parametrize(
    ("in_queue", "state"),
    [
        *((name, "queued") for name in ("PENDING", "REQUEUED", "REQUEUE_FED", "REQUEUE_HOLD", "RESV_DEL_HOLD")),
        *((name, "queued") for name in ("EXPEDITING", "SPECIAL_EXIT")),
        *((name, "running") for name in ("RUNNING", "COMPLETING", "CONFIGURING", "SUSPENDED", "STOPPED")),
        *((name, "missing") for name in FINAL_STATES),
    ],
)
def test_every_slurm_state_is_waiting_running_or_final(tmp_path, program, in_queue, state) -> None:
    folder = make(tmp_path, num_seeds=1)
    sweep.record_submission(folder, "70", 0)
    program("squeue", f"echo 70 0 {in_queue}")
    assert sweep.read_sweep(folder)[0].state == state


def test_interrupted_layout_is_not_a_sweep(tmp_path, monkeypatch) -> None:
    texts = iter(["", "", ""])
    with monkeypatch.context() as patch:
        patch.setattr(sweep, "dump_job", lambda job, only_given: next(texts))
        with pytest.raises(StopIteration):
            make(tmp_path)
    assert not sweep.is_sweep(tmp_path / "sweep")
    make(tmp_path)
    assert len(list((tmp_path / "sweep/jobs").iterdir())) == 6


def test_next_submission_of_a_sweep_asks_for_the_same(tmp_path, monkeypatch, program, capsys) -> None:
    """The options are kept even if Slurm refused the first submission after the sweep folder was written."""
    monkeypatch.chdir(tmp_path)
    Path("job.toml").write_text("environment.id = 'CartPole-v1'")
    Path("own.sbatch").touch()
    program("sbatch", "echo no >&2; exit 1")
    words = ["submit", "job.toml", "--out", "s", "--array-seeds", "3", "--at-once", "2", "--script", "own.sbatch"]
    with pytest.raises(UserError, match="sbatch refused"):
        run([*words, "--nodes", "2", "--cpus-per-task", "3"])
    program("sbatch", "echo 70")
    capsys.readouterr()
    assert run(["submit", "s", "--cpus-per-task", "4"]) == 0
    (call,) = [shlex.split(line) for line in capsys.readouterr().out.splitlines() if line.startswith("sbatch ")]
    assert {"--array=0-2%2", "--nodes=2", "--cpus-per-task=4"} <= set(call)
    assert call[-3:] == [str(tmp_path / "s"), "0", str(tmp_path / "own.sbatch")]
    assert call[-4].endswith("/sweep.sbatch")
    options = sweep.Options(resources=dict(nodes=2, cpus_per_task=4), script=str(tmp_path / "own.sbatch"), at_once=2)
    assert sweep.last_options(Path("s")) == options


def test_missing_batch_file_is_refused(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("job.toml").write_text("environment.id = 'CartPole-v1'")
    with pytest.raises(UserError, match=r"none\.sbatch: no such file"):
        run(["submit", "job.toml", "--out", "s", "--array-seeds", "3", "--script", "none.sbatch"])
    assert not Path("s").exists()


def test_missing_runs_of_a_large_sweep_are_several_arrays(tmp_path, program, capsys) -> None:
    folder = tmp_path / "s"
    sweep.lay_out(folder, combinations(DEFAULT_JOB, {}, {"seed": [str(seed) for seed in range(26)]}))
    for index in set(range(26)) - {0, 1, 2, 9, 10, 13, 25}:
        JobFile.create(folder / f"seed-{index}", {}, 1)
        JobFile.set_status(folder / f"seed-{index}", "finished")
    program("scontrol", "echo MaxArraySize = 10")
    assert run(["submit", str(folder), "--at-once", "4", "--dry-run"]) == 0
    calls = [shlex.split(line) for line in capsys.readouterr().out.splitlines() if line.startswith("sbatch ")]
    arrays = [word.removeprefix("--array=") for call in calls for word in call if word.startswith("--array=")]
    assert arrays == ["0-2,9%4", "0,3%4", "5%4"]
    assert [call[-2:] for call in calls] == [[str(folder), offset] for offset in ("0", "10", "20")]


def test_unknown_status_counts_as_failed(tmp_path) -> None:
    JobFile.create(tmp_path, {}, 1)
    with h5py.File(tmp_path / "job.h5", "r+") as file:
        file.attrs["status"] = "\x1b[31mfine"
    assert describe_folders([tmp_path], failed=False) == (f"{tmp_path}: failed", 1)


@pytest.mark.parametrize(
    ("status", "code"), [("finished", 0), ("failed", 1), (None, 2), ("stopped", 3), ("partial", 3), ("running", 4)]
)
def test_status_exit_codes(tmp_path, status, code) -> None:
    if status is not None:
        JobFile.create(tmp_path, {}, 1)
        JobFile.set_status(tmp_path, status)
    text, found = describe_folders([tmp_path], failed=False)
    assert found == code
    assert (status or "missing") in text


def test_finished_run_cannot_be_marked_failed(tmp_path) -> None:
    JobFile.create(tmp_path, {}, 1)
    JobFile.set_status(tmp_path, "finished")
    assert describe_folders([tmp_path], failed=True)[1] == 0
    JobFile.set_status(tmp_path, "running")
    assert describe_folders([tmp_path], failed=True)[1] == 1


def test_run_in_use_cannot_be_marked_failed(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(run_state, "_LOCK_TIMEOUT_S", 0.2)
    JobFile.create(tmp_path, {}, 1)
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert describe_folders([tmp_path], failed=True)[1] == 4
    assert describe_folders([tmp_path], failed=True)[1] == 1


def test_run_that_cannot_be_written_takes_one_line(tmp_path, monkeypatch) -> None:
    JobFile.create(tmp_path, {}, 1)

    def refuse(*arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "job.h5.part")

    monkeypatch.setattr(JobFile, "set_status", refuse)
    with pytest.raises(UserError, match=rf"{tmp_path}: cannot be written: No space left on device\Z"):
        describe_folders([tmp_path], failed=True)


def test_run_folders_are_in_the_order_of_the_sweep(tmp_path) -> None:
    jobs = combinations(DEFAULT_JOB, {}, {"seed": [str(seed) for seed in range(12)]})
    sweep.lay_out(tmp_path / "sweep", jobs)
    assert sweep.run_folders(tmp_path / "sweep") == [tmp_path / "sweep" / f"seed-{seed}" for seed in range(12)]
    assert sweep.run_folders(tmp_path / "run") == [tmp_path / "run"]


def test_later_runs_of_a_sweep_have_as_many_ranks_as_earlier_ones(tmp_path, monkeypatch) -> None:
    """A site's own batch file may request more ranks than the sweep's options record."""
    folder = make(tmp_path)
    JobFile.create(folder / "Pong-v5_seed-1", {"job_toml": "", "num_restarts": 0}, 8)
    # A damaged run is ignored.
    (folder / "CartPole-v1_seed-1").mkdir()
    (folder / "CartPole-v1_seed-1/job.h5").write_bytes(b"half")
    assert local_sweep._num_ranks(folder, None) == 8
    assert not (folder / sweep.OPTIONS).exists()
    assert local_sweep._num_ranks(folder, 3) == 3
    # The number of ranks is stored for both `submit` and later local sweeps.
    assert sweep.last_options(folder).resources == dict(nodes=1, ntasks_per_node=3)
    assert local_sweep._num_ranks(folder, None) == 3
    (tmp_path / "other").mkdir()
    new = make(tmp_path / "other")
    assert local_sweep._num_ranks(new, None) == local_sweep.NUM_RANKS
    assert sweep.last_options(new).resources == dict(nodes=1, ntasks_per_node=local_sweep.NUM_RANKS)


def test_chain_replaces_the_max_restarts_of_an_earlier_submission(tmp_path, program, capsys) -> None:
    folder = make(tmp_path)
    sweep.record_options(folder, sweep.Options(resources=dict(max_restarts=50, nodes=2)))
    assert run(["submit", str(folder), "--chain", "4", "--dry-run"]) == 0
    assert "--no-requeue" in capsys.readouterr().out
    with pytest.raises(UserError, match="--max-restarts: not allowed with argument --chain"):
        run(["submit", str(folder), "--chain", "4", "--max-restarts", "3", "--dry-run"])


def test_squeue_variables_of_the_user_hide_no_job(tmp_path, monkeypatch, program) -> None:
    folder = make(tmp_path, num_seeds=1)
    sweep.record_submission(folder, "70", 0)
    program("squeue", 'case "$SQUEUE_STATES$*" in --noheader*--all*) echo "70 0 PENDING";; esac')
    monkeypatch.setenv("SQUEUE_STATES", "R")
    assert [each.state for each in sweep.read_sweep(folder)] == ["queued", "missing"]


def test_sweep_waits_for_runs_that_others_train(tmp_path, monkeypatch) -> None:
    folder = make(tmp_path, num_seeds=1)
    looks, read = [], sweep.read_sweep
    monkeypatch.setattr(sweep, "read_sweep", lambda asked: looks.append(1) or read(asked))
    monkeypatch.setattr(local_sweep, "_PERIOD_S", 0.01)
    monkeypatch.setattr(local_sweep, "_RETRY_S", 0.3)
    is_lock_held, since_s = local_sweep.is_lock_held, time.monotonic()
    # Another process appears to hold the locks of all runs for one second.
    ends_s = since_s + 1
    is_held = lambda path: is_lock_held(path) or (path.name == "lock" and time.monotonic() < ends_s)  # noqa: E731
    monkeypatch.setattr(local_sweep, "is_lock_held", is_held)
    assert not local_sweep._train(folder, MAKES_THE_FOLDER, 1, lambda run: None)
    assert len(list(folder.glob("*_seed-1"))) == 2
    assert len(looks) < 15


def test_run_ends_when_its_ranks_have_saved_not_when_its_launcher_dies(tmp_path, monkeypatch) -> None:
    folder = tmp_path / "sweep"
    sweep.lay_out(folder, {"only": Job()})
    out, num_polls = folder / "only", 0

    def start(run, launcher) -> SimpleNamespace:
        out.mkdir()
        JobFile.create(out, {}, 1)
        return SimpleNamespace(poll=lambda: -9)

    def is_lock_held(path: Path) -> bool:
        """The ranks outlive their launcher, and have saved at the third poll."""
        nonlocal num_polls
        if path != out / "lock" or not out.exists():
            return False
        num_polls += 1
        if num_polls == 3:
            JobFile.set_status(out, "stopped")
        return num_polls < 3

    monkeypatch.setattr(local_sweep, "_start", start)
    monkeypatch.setattr(local_sweep, "is_lock_held", is_lock_held)
    monkeypatch.setattr(local_sweep, "_PERIOD_S", 0.01)
    ended = []
    local_sweep._train(folder, [], 1, ended.append)
    assert [run.state for run in ended] == ["stopped"]


@pytest.mark.parametrize(("num_axes", "num_seeds"), [(9, None), (0, 10**9), (3, 10**6)])
def test_sweep_with_too_many_runs_is_refused_before_it_is_expanded(num_axes, num_seeds) -> None:
    sweeps = [f"environment.kwargs.a{k}=0,1,2,3,4,5,6,7,8,9" for k in range(num_axes)]
    with pytest.raises(UserError, match=r"give 1,000,000,000 runs; must be at most 10,000$"):
        parse_axes(sweeps, num_seeds, 1)
