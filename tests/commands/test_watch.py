"""`watch` beside a running job, in a terminal and without one."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time

import psutil
import pytest
from support.commands import FOREVER, SMALL_JOB, Command, rank_of, wait_for
from support.limits import DEADLOCK_S

from galampi.results import open_run

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]

TMUX = shutil.which("tmux")


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """Start a job that does not end by itself."""
    folder = tmp_path_factory.mktemp("watch")
    job, out = folder / "small.toml", folder / "run"
    job.write_text(SMALL_JOB)
    settings = ("--name", "live \x1b[31m<b>", "--total_env_steps", FOREVER, "--quiet")
    command = Command("train", job, "--out", out, *settings)
    try:
        wait_for(lambda: (out / "rank-0001.h5").exists() and has_rows(out))
        yield out, command
    finally:
        command.kill()


def has_rows(out) -> bool:
    """Whether every rank has written rows of updates and of sketches, which come to disk at different moments."""
    ranks = open_run(out).ranks
    return all(table.num_rows > 2 for rank in ranks for table in (rank.updates, rank.sketches))


@pytest.fixture
def terminal(tmp_path):
    """Open a terminal of 80x24 characters in tmux; yield a function that runs tmux commands."""
    if TMUX is None:
        pytest.skip("tmux is not installed")

    def tmux(*arguments: str) -> str:
        # Use a private tmux server, to leave other sessions on this machine alone.
        command = [TMUX, "-S", str(tmp_path / "tmux"), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    tmux("-f", "/dev/null", "new-session", "-d", "-x", "80", "-y", "24", "sh")
    yield tmux
    tmux("kill-server")


def test_watch_draws_a_live_screen(running, terminal):
    out, command = running
    terminal(
        "send-keys", f"{sys.executable} -m galampi watch {out}; echo code $?; stty -a | grep -o '.icanon'", "Enter"
    )
    wait_for(lambda: "steps/s" in terminal("capture-pane", "-p") and "q leaves" in terminal("capture-pane", "-p"))
    first = terminal("capture-pane", "-p")
    lines = first.splitlines()
    assert len(lines) <= 24
    assert r"live \x1b[31m<b>  CartPole-v1  push-sum  2 ranks  running" in lines[0]
    assert re.search(r"[\d,]+ / 1,000,000,000 steps", lines[1])
    assert "left" in lines[1]
    ranks = [line.split()[0] for line in lines if re.match(r" +[01] ", line)]
    assert ranks == ["0", "1"]
    assert any("\u2581" <= character <= "\u2588" for character in first)
    wait_for(lambda: terminal("capture-pane", "-p").splitlines()[1] != lines[1])
    terminal("send-keys", "q")
    # `watch` restores the shell's screen and the terminal's input mode.
    wait_for(lambda: re.search(r"code 0\s+ icanon", terminal("capture-pane", "-p")))
    assert "q leaves" not in terminal("capture-pane", "-p")
    assert command.process.poll() is None


@pytest.mark.parametrize("how", ["C-c", pytest.param("TERM", marks=pytest.mark.slow)])
def test_watch_ends_cleanly_on_a_signal(running, terminal, how):
    out, _ = running
    terminal("send-keys", f"{sys.executable} -m galampi watch {out}; echo code $?", "Enter")
    wait_for(lambda: "q leaves" in terminal("capture-pane", "-p"))
    if how == "C-c":
        terminal("send-keys", "C-c")
    else:
        pane = int(terminal("display-message", "-p", "#{pane_pid}"))
        (child,) = psutil.Process(pane).children()
        child.terminate()
    wait_for(lambda: "code 0" in terminal("capture-pane", "-p"))
    assert "Traceback" not in terminal("capture-pane", "-p")


def test_watch_prints_lines_and_names_a_silent_rank(running):
    out, command = running
    (stopped,) = [process for process in command.ranks() if rank_of(process) == 1]
    stopped.send_signal(signal.SIGSTOP)
    try:
        # A write that ends before the signal takes effect would renew the file's time.
        wait_for(lambda: stopped.status() == psutil.STATUS_STOPPED)
        # Make rank 1 look silent for an hour. Rank 0 keeps training and flushes every two seconds.
        an_hour_ago_s = time.time() - 3600
        os.utime(out / "rank-0001.h5", (an_hour_ago_s, an_hour_ago_s))
        num_rows = open_run(out).ranks[0].updates.num_rows
        wait_for(lambda: open_run(out).ranks[0].updates.num_rows > num_rows)
        watch = subprocess.Popen(
            [sys.executable, "-m", "galampi", "watch", out], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        assert watch.stdout is not None
        line = watch.stdout.readline()
        # Send SIGTERM: if pytest runs in the background, it ignores SIGINT and its children inherit that.
        watch.terminate()
        _, errors = watch.communicate(timeout=DEADLOCK_S)
    finally:
        stopped.send_signal(signal.SIGCONT)
    assert line.startswith("running  ")
    assert "rank 1 on " in line
    assert "rank 0 on " not in line
    assert "\x1b" not in line
    assert watch.returncode == 0
    assert errors == ""
