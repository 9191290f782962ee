"""Jobs that end early: signals, stuck ranks, damaged checkpoints, full disks."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil
import pytest
from support.commands import (
    FOREVER,
    SMALL_JOB,
    Command,
    assert_sound,
    has_trained,
    newest_checkpoint,
    rank_of,
    ranks_below,
    small_disk,
    wait_for,
)
from support.limits import DEADLOCK_S
from support.simulated_nodes import off_shared_memory

from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint
from galampi.results.old_checkpoints import previous_checkpoint

pytestmark = pytest.mark.more

WITH_FAULTY_ENV = {"PYTHONPATH": f"{Path(__file__).parents[1]}:{os.environ.get('PYTHONPATH', '')}"}


def rank_process(command, rank):
    return next(process for process in command.ranks() if rank_of(process) == rank)


def error_line(errors) -> str:
    """Return the only error line; fail if there is a traceback."""
    assert "Traceback" not in errors
    (line,) = [line for line in errors.splitlines() if line.startswith("galampi: ")]
    return line


@pytest.mark.parametrize(
    ("method", "signalled"),
    [
        ("push-sum", False),
        pytest.param("allreduce", True, marks=pytest.mark.slow),
        pytest.param("allreduce", False, marks=[pytest.mark.slow, pytest.mark.one_mpi]),
    ],
)
@pytest.mark.promise
def test_job_ends_without_a_stuck_rank_and_resumes(galampi, small_job, tmp_path, method, signalled) -> None:
    out = tmp_path / "run"
    silent_after_s = 3 if not signalled else DEADLOCK_S * 2
    train = ("train", small_job, "--out", out, "--gossip.method", method, "--gossip.silent_after_s", silent_after_s)
    command = galampi(*train, "--total_env_steps", FOREVER if signalled else 40_000, ranks=3)
    wait_for(lambda: has_trained(out, 3))
    ranks = command.ranks()
    rank_process(command, 1).send_signal(signal.SIGSTOP)
    if signalled:
        rank_process(command, 0).send_signal(signal.SIGTERM)
    code, output, errors = command.finish()
    assert code == 4, output + errors
    line = error_line(errors)
    assert "ended with 2 of 3 ranks: rank 1 on " in line
    assert "is silent" in line
    assert f"--out {out} --resume" in line
    wait_for(lambda: not any(process.is_running() for process in ranks))
    run = open_run(out)
    assert run.status == "partial"
    assert run.attributes["missing_ranks"] == [1]
    total = sum(load_checkpoint(path)["counters"]["env_steps"] for path in (out / "checkpoint").glob("rank-*.h5"))
    code, output, errors = galampi(
        "train", "--out", out, "--resume", "--total_env_steps", total + 4000, ranks=3
    ).finish()
    assert code == 0, output + errors
    assert_sound(out, num_ranks=3, status="finished")


@pytest.mark.slow
def test_other_ranks_exchange_messages_beside_a_stuck_rank(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    (tmp_path / "network").mkdir()
    train = ("train", small_job, "--out", out, "--gossip.silent_after_s", 3, "--gossip.topology", "complete")
    off_memory = off_shared_memory(tmp_path / "network")
    command = galampi(*train, "--gossip.peers", "all", "--total_env_steps", FOREVER, ranks=3, env=off_memory)
    wait_for(lambda: has_trained(out, 3))
    rank_process(command, 1).send_signal(signal.SIGSTOP)

    def received_from(rank, sender):
        edges = open_run(out).ranks[rank].edges
        is_from_sender = edges["hop"] == (rank - sender) % 3
        return int(edges["received"][is_from_sender].max())

    def num_updates():
        return [open_run(out).ranks[rank].updates.num_rows for rank in (0, 2)]

    # Ranks 0 and 2 keep training and keep receiving each other's messages.
    before, received_before = num_updates(), (received_from(0, 2), received_from(2, 0))
    wait_for(lambda: min(np.subtract(num_updates(), before)) > 50)
    # Open MPI 4 waits for all ranks of a window, so messages stall there and only training continues.
    library = subprocess.run(["mpirun", "--version"], check=True, capture_output=True, text=True).stdout
    if "(Open MPI) 4" not in library and "OpenRTE" not in library:
        wait_for(lambda: received_from(0, 2) > received_before[0] + 5 and received_from(2, 0) > received_before[1] + 5)
    rank_process(command, 0).send_signal(signal.SIGTERM)
    code, output, errors = command.finish()
    assert code == 4, output + errors
    assert "ended with" in error_line(errors) and "rank 1 on " in error_line(errors)
    if "(Open MPI) 4" not in library and "OpenRTE" not in library:
        assert "ended with 2 of 3 ranks" in error_line(errors)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_suspended_rank_rejoins(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", FOREVER, "--gossip.silent_after_s", 1)
    wait_for(lambda: has_trained(out))
    sleeper = rank_process(command, 1)
    sleeper.send_signal(signal.SIGSTOP)
    before = open_run(out).ranks[0].updates.num_rows
    wait_for(lambda: open_run(out).ranks[0].updates.num_rows > before + 2000)
    sleeper.send_signal(signal.SIGCONT)
    received = open_run(out).ranks[1].updates.num_rows
    wait_for(lambda: open_run(out).ranks[1].updates.num_rows > received + 100)
    rank_process(command, 0).send_signal(signal.SIGTERM)
    code, output, errors = command.finish()
    assert code == 3, output + errors
    assert_sound(out, num_ranks=2, status="stopped")


@pytest.mark.one_mpi
def test_hangup_ends_a_long_rollout(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    # A rollout of more than an hour.
    slow = ("--environment.id", "support.faulty_env:Slow-v0", "--learner.rollout_length", 10_000)
    slow += ("--environment.num_envs", 1, "--environment.own_process", "false")
    command = galampi("train", small_job, "--out", out, *slow, env=WITH_FAULTY_ENV)
    wait_for((out / "job.h5").exists)
    for rank in command.ranks():
        rank.send_signal(signal.SIGHUP)
    code, output, errors = command.finish()
    assert code == 3, output + errors
    assert open_run(out).status == "stopped"
    assert all(load_checkpoint(path)["exact"] for path in (out / "checkpoint").glob("rank-*.h5"))


@pytest.mark.one_mpi
def test_signal_during_setup_ends_the_job_with_one_line(galampi, small_job, tmp_path) -> None:
    # The constructor of this environment blocks for more than a day.
    (tmp_path / "endless_env.py").write_text(
        "import time, pathlib, gymnasium as gym\n"
        "def make(**_):\n    pathlib.Path(__file__).with_name('begun').touch()\n    time.sleep(100_000)\n"
        "gym.register('Endless-v0', entry_point=make)\n"
    )
    env = {"PYTHONPATH": f"{tmp_path}:{os.environ.get('PYTHONPATH', '')}"}
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--environment.id", "endless_env:Endless-v0", env=env)
    wait_for(lambda: (tmp_path / "begun").exists() and len(command.ranks()) == 2)
    rank_process(command, 0).send_signal(signal.SIGTERM)
    code, output, errors = command.finish()
    assert code == 3, output + errors
    assert "SIGTERM before training had begun" in error_line(errors)
    assert not (out / "job.h5").exists()


@pytest.mark.parametrize("number", [signal.SIGUSR1, pytest.param(signal.SIGINT, marks=pytest.mark.slow)])
def test_signal_before_mpi_starts_ends_the_job(galampi, small_job, tmp_path, number) -> None:
    """MPICH replaces the handlers of both signals when it starts, and not that of SIGUSR2."""
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", FOREVER)
    wait_for(lambda: len(command.ranks()) == 2 and all(catches(each, signal.SIGUSR2) for each in command.ranks()))
    for process in command.ranks():
        process.send_signal(number)
    code, output, errors = command.finish()
    assert code == 3, output + errors
    assert f"{number.name} before training had begun" in error_line(errors)
    assert not out.exists()


def catches(process: psutil.Process, number: int) -> bool:
    """Whether a process has a handler for a signal."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    (caught,) = [line.split()[1] for line in status.splitlines() if line.startswith("SigCgt:")]
    return bool(int(caught, 16) >> (number - 1) & 1)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_training_continues_after_a_hangup_under_nohup(small_job, tmp_path) -> None:
    """Open MPI's launcher ends at a hangup even under nohup."""
    out = tmp_path / "run"
    train = [sys.executable, "-m", "galampi", "train", small_job, "--out", out, "--total_env_steps", str(FOREVER)]
    command = ["mpirun", "-n", "2", *map(str, train)]
    ignoring = f"import os, signal; signal.signal(1, signal.SIG_IGN); os.execvp('mpirun', {command!r})"
    with subprocess.Popen([sys.executable, "-c", ignoring], start_new_session=True) as launcher:
        wait_for(lambda: has_trained(out))
        for process in [psutil.Process(launcher.pid), *psutil.Process(launcher.pid).children(recursive=True)]:
            process.send_signal(signal.SIGHUP)
        before = open_run(out).ranks[1].updates.num_rows
        wait_for(lambda: open_run(out).ranks[1].updates.num_rows > before + 1000)
        next(each for each in ranks_below(launcher.pid) if rank_of(each) == 0).send_signal(signal.SIGTERM)
        assert launcher.wait(DEADLOCK_S) == 3
    assert_sound(out, num_ranks=2, status="stopped")


@pytest.mark.slow
def test_output_is_appended_to_an_existing_log(small_job, tmp_path) -> None:
    log = tmp_path / "log"
    command = ["mpirun", "-n", "2", sys.executable, "-m", "galampi", "train", small_job, "--total_env_steps", "2000"]
    for stretch in range(2):
        with log.open("a") as output:
            output.write(f"stretch {stretch} begins\n" * 20)
            output.flush()
            out = tmp_path / f"run-{stretch}"
            subprocess.run([*command, "--out", out], stdout=output, stderr=output, check=True, timeout=DEADLOCK_S)
    text = log.read_text()
    assert "\0" not in text
    assert [text.count(f"stretch {stretch} begins") for stretch in range(2)] == [20, 20]
    assert text.count("finished: ") == 2


def finish_interrupted_saves(out: Path) -> None:
    """Give each rank of a killed job that `has_trained` a previous checkpoint that differs from its newest one.

    A save unlinks the previous checkpoint, links the newest there, and renames the complete new file. A kill may come
    between these steps.
    """
    for newest in list((out / "checkpoint").glob("rank-*.h5")):
        previous = previous_checkpoint(newest)
        if not previous.exists():
            previous.hardlink_to(newest)
        if previous.samefile(newest):
            newest.with_name(f"{newest.name}.part").rename(newest)


@pytest.fixture(scope="module")
def killed_run(tmp_path_factory) -> Path:
    """Train on two ranks, kill them, and return the folder of the run."""
    folder = tmp_path_factory.mktemp("killed")
    job, out = folder / "small.toml", folder / "run"
    job.write_text(SMALL_JOB)
    command = Command("train", job, "--out", out, "--total_env_steps", FOREVER)
    try:
        wait_for(lambda: has_trained(out))
    finally:
        command.kill()
    finish_interrupted_saves(out)
    return out


@pytest.fixture
def stopped(killed_run, tmp_path) -> Path:
    """Return a copy of the killed run."""
    return shutil.copytree(killed_run, tmp_path / "run")


def rows(out) -> list[int]:
    return [rank.updates.num_rows for rank in open_run(out).ranks]


@pytest.mark.one_mpi
@pytest.mark.slow
def test_resume_without_checkpoints_needs_resume_anew(galampi, stopped) -> None:
    before = rows(stopped)
    one = stopped / "checkpoint/rank-0001.h5"
    (stopped / "checkpoint/previous/rank-0001.h5").unlink()
    one.unlink()
    for word in ("--resume", "--resume=auto"):
        code, _, errors = galampi("train", "--out", stopped, word).finish()
        assert code == 2
        line = error_line(errors)
        assert str(one) in line or "checkpoint/rank-0000.h5" in line
        assert "--resume=anew" in line
        assert rows(stopped) == before
        # Repeat without any checkpoint.
        shutil.rmtree(stopped / "checkpoint", ignore_errors=True)
    code, _, errors = galampi("train", "--out", stopped, "--resume=anew", "--total_env_steps", 2000).finish()
    assert code == 0, errors
    assert_sound(stopped, num_ranks=2, status="finished")
    assert rows(stopped / "before-1") == before


@pytest.mark.one_mpi
def test_resume_replaces_a_damaged_checkpoint_by_the_previous_one(galampi, stopped) -> None:
    newest = stopped / "checkpoint/rank-0000.h5"
    newest.write_bytes(newest.read_bytes()[:1000])
    earlier = load_checkpoint(stopped / "checkpoint/previous/rank-0000.h5")
    total = sum(rank.updates["env_steps"][-1] for rank in open_run(stopped).ranks) + 1000
    code, _, errors = galampi("train", "--out", stopped, "--resume", "--total_env_steps", total).finish()
    assert code == 0, errors
    assert "using the previous checkpoint" in errors
    restarts = open_run(stopped).ranks[0].restarts
    assert restarts["update"][0] == earlier["counters"]["update"]
    assert "previous checkpoint used for rank 0" in restarts["reason"][0]


@pytest.mark.one_mpi
@pytest.mark.slow
def test_resume_accepts_some_changed_settings(galampi, stopped) -> None:
    before = rows(stopped)
    code, _, errors = galampi("train", "--out", stopped, "--resume", "--gossip.method", "allreduce").finish()
    assert code == 2
    assert "gossip.method was " in error_line(errors)
    assert rows(stopped) == before
    total = sum(rank.updates["env_steps"][-1] for rank in open_run(stopped).ranks) + 1000
    more = ("--learner.learning_rate", 1e-4, "--gossip.topology", "ring", "--total_env_steps", total)
    code, _, errors = galampi("train", "--out", stopped, "--resume", *more).finish()
    assert code == 0, errors
    (changes,) = open_run(stopped).ranks[1].restarts["changes"]
    assert "learner.learning_rate 0.0007 -> 0.0001" in changes
    assert "gossip.topology 'exponential' -> 'ring'" in changes


@pytest.mark.one_mpi
def test_resume_auto_starts_and_continues_a_run(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    for budget in (1000, 2000):
        options = "--out", out, "--resume=auto", "--total_env_steps", budget
        code, _, errors = galampi("train", small_job, *options, ranks=None).finish()
        assert code == 0, errors
    assert open_run(out).attributes["num_restarts"] == 1


@pytest.mark.one_mpi
@pytest.mark.slow
def test_allreduce_ranks_stay_equal_after_unequal_checkpoints(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    train = (
        "train",
        small_job,
        "--out",
        out,
        "--gossip.method",
        "allreduce",
        "--learner.learning_rate_schedule",
        "linear",
    )
    command = galampi(*train, "--total_env_steps", FOREVER)
    wait_for(lambda: has_trained(out))
    command.kill()
    finish_interrupted_saves(out)
    # Simulate a kill after rank 0 has saved and before rank 1 has.
    shutil.copy(out / "checkpoint/previous/rank-0001.h5", out / "checkpoint/rank-0001.h5")
    for num_ranks in (2, 3):
        saved = [load_checkpoint(path) for path in (out / "checkpoint").glob("rank-*.h5")]
        budget = 20_000 + sum(state["counters"]["env_steps"] for state in saved)
        code, output, errors = galampi(*train, "--resume", "--total_env_steps", budget, ranks=num_ranks).finish()
        assert code == 0, output + errors
        states = [load_checkpoint(out / f"checkpoint/rank-{rank:04d}.h5") for rank in range(num_ranks)]
        assert len({state["counters"]["update"] for state in states}) == 1
        assert len({state["learner"]["z"].tobytes() for state in states}) == 1
    assert (
        open_run(out).ranks[0].updates["learning_rate"][-1] < 0.1 * open_run(out).ranks[0].updates["learning_rate"][0]
    )


@pytest.mark.one_mpi
@pytest.mark.slow
def test_ranks_learn_alone_without_exchange(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    train = ("train", small_job, "--out", out, "--gossip.method", "none", "--learner.learning_rate_schedule", "linear")
    code, _, errors = galampi(*train, "--total_env_steps", 8000).finish()
    assert code == 0, errors
    for rank in open_run(out).ranks:
        rates = rank.updates["learning_rate"]
        # Square-root scaling counts only the four simulators of this rank. The learning rate decays to 0.
        assert rates[0] == pytest.approx(7e-4 * np.sqrt(4 / 16), rel=0.02)
        assert rates[-1] < 0.01 * rates[0]
    code, _, errors = galampi(*train, "--resume", "--total_env_steps", 12_000, ranks=3).finish()
    assert code == 2
    assert "never exchanged parameters" in error_line(errors)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_resume_on_fewer_ranks_drops_rows_after_the_checkpoint(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", FOREVER, ranks=3)
    wait_for(lambda: has_trained(out, 3))
    saved = [load_checkpoint(path) for path in sorted((out / "checkpoint").glob("rank-*.h5"))]
    wait_for(lambda: open_run(out).ranks[2].updates.num_rows > saved[2]["position"]["num_updates"])
    command.kill()
    last = newest_checkpoint(out, 2)
    total = sum(newest_checkpoint(out, rank)["counters"]["env_steps"] for rank in range(3))
    code, output, errors = galampi("train", "--out", out, "--resume", "--total_env_steps", total + 1000).finish()
    assert code == 0, output + errors
    left = open_run(out).all_ranks[2]
    assert left.updates.num_rows == last["position"]["num_updates"]
    assert left.episodes.num_rows == last["position"]["num_episodes"]
    assert "left the job" in left.restarts["reason"][-1]


@pytest.mark.one_mpi
@pytest.mark.slow
def test_missing_job_file_ends_all_ranks(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", FOREVER)
    wait_for(lambda: has_trained(out))
    ranks = command.ranks()
    (out / "job.h5").rename(tmp_path / "job.h5")
    rank_process(command, 1).send_signal(signal.SIGTERM)
    code, output, errors = command.finish()
    assert code not in (0, 3), output + errors
    assert "job.h5: no such file" in error_line(errors)
    wait_for(lambda: not any(process.is_running() for process in ranks))
    assert all(load_checkpoint(path)["exact"] for path in (out / "checkpoint").glob("rank-*.h5"))


@pytest.mark.one_mpi
@pytest.mark.slow
def test_removed_rank_file_ends_the_job(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", FOREVER)
    wait_for(lambda: has_trained(out))
    (out / "rank-0001.h5").unlink()
    code, output, errors = command.finish()
    assert code == 1, output + errors
    assert "rank-0001.h5: was renamed or removed" in error_line(errors)
    assert open_run(out).status == "failed"


@pytest.mark.one_mpi
@pytest.mark.slow
def test_renamed_run_folder_ends_the_job(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", FOREVER)
    wait_for(lambda: has_trained(out))
    ranks, second = command.ranks(), rank_process(command, 1)
    out.rename(tmp_path / "renamed")
    with suppress(psutil.NoSuchProcess):  # A checkpoint may have ended the job already.
        second.send_signal(signal.SIGTERM)
    code, output, errors = command.finish()
    assert code == 1, output + errors
    # The second message appears if a rank was saving a checkpoint or the best policy during the rename.
    assert re.search("was renamed or removed|run/(checkpoint|kept).*: No such file", error_line(errors))
    wait_for(lambda: not any(process.is_running() for process in ranks))
    assert not out.exists()
    # The renamed folder keeps the written rows.
    assert all(rank.updates.num_rows for rank in open_run(tmp_path / "renamed").ranks)


@pytest.mark.one_mpi
@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a small file system")
@pytest.mark.promise
def test_run_resumes_after_the_last_save_found_a_full_disk(galampi, small_job, tmp_path) -> None:
    with small_disk(tmp_path / "disk", "16m") as disk:
        out = disk / "run"
        command = galampi("train", small_job, "--out", out, "--total_env_steps", FOREVER, "--quiet")
        wait_for(lambda: has_trained(out))
        ranks = command.ranks()
        subprocess.run(["dd", "if=/dev/zero", f"of={disk}/other"], check=False, capture_output=True)
        for rank in ranks:
            rank.send_signal(signal.SIGTERM)
        code, _, errors = command.finish()
        assert code == 1 and "Traceback" not in errors
        assert "No space left on device" in errors
        wait_for(lambda: not any(process.is_running() for process in ranks))
        assert open_run(out).status == "failed"
        (disk / "other").unlink()
        done = int(sum(rank.updates["env_steps"][-1] for rank in open_run(out).ranks))
        code, _, errors = galampi("train", "--out", out, "--resume", "--total_env_steps", done + 4000).finish()
        assert code == 0, errors
        assert_sound(out, num_ranks=2, status="finished")


@pytest.mark.one_mpi
@pytest.mark.slow
def test_run_resumes_after_a_full_disk(galampi, small_job, tmp_path) -> None:
    with small_disk(tmp_path / "disk", "16m") as disk:
        out = disk / "run"
        command = galampi("train", small_job, "--out", out, "--total_env_steps", FOREVER)
        wait_for(lambda: has_trained(out) and min(rank.updates.num_rows for rank in open_run(out).ranks) > 100)
        subprocess.run(["dd", "if=/dev/zero", f"of={disk}/other"], check=False, capture_output=True)
        code, output, errors = command.finish()
        assert code == 1, output + errors
        assert "Traceback" not in errors
        lines = [line for line in errors.splitlines() if line.startswith("galampi: ")]
        assert lines
        assert all("No space left on device" in line and str(out) in line for line in lines)
        run = open_run(out)
        assert run.status == "failed"
        rows = [rank.updates.num_rows for rank in run.ranks]
        assert min(rows) > 100
        # A failed save removes its file. The other rank may still find space, and be aborted in the middle of a save.
        for line in lines:
            failed_rank = int(line.removeprefix("galampi: rank ").partition(":")[0])
            assert not list((out / "checkpoint").rglob(f"rank-{failed_rank:04d}*.part"))
        subprocess.run(["mount", "-o", "remount,size=50m", disk], check=True)
        budget = sum(int(rank.updates["env_steps"][-1]) for rank in run.ranks) + 4000
        code, _, errors = galampi("train", "--out", out, "--resume", "--total_env_steps", budget).finish()
        assert code == 0, errors
        assert_sound(out, num_ranks=2, status="finished")
        assert not list(out.rglob("*.part"))
