"""The progress of a job."""

import errno
import io
import os
import re
import sys
import time

import pytest

from galampi.job import Job
from galampi.runtime import progress_bars
from galampi.training.checkpoints.start import Start
from galampi.training.output.progress_line import Display


@pytest.mark.parametrize(
    ("total", "left"), [(10, "0 s"), (50, "40 s"), (1_010, "16:40"), (86_410, "24:00:00"), (2_527_210, "702:00:00")]
)
def test_progress_line_shows_the_time_left(monkeypatch, capsys, total, left) -> None:
    monkeypatch.setenv("TERM", "dumb")
    display = Display(Job(total_env_steps=total), Start())
    now_s = display._started_s + 10
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    assert display.due
    display.update(10, 1.0)
    assert re.search(r"1.0 steps/s  return 1.0  left (.+)$", capsys.readouterr().out).group(1) == left


def test_progress_line_of_a_slow_solver(monkeypatch, capsys) -> None:
    monkeypatch.setenv("TERM", "dumb")
    display = Display(Job(), Start())
    monkeypatch.setattr(time, "monotonic", lambda: display._started_s + 120)
    display.update(3, float("nan"), None, -0.25, 2)
    assert re.search(r"40.0 s/step  reward -0.25 .* 2 failures", capsys.readouterr().out)


def test_training_continues_when_progress_cannot_be_printed(monkeypatch, caplog) -> None:
    monkeypatch.setenv("TERM", "dumb")

    class Tee:
        def write(self, text):
            raise OSError(errno.ENOSPC, "No space left on device")

    with open("/dev/full", "w") as stream:
        monkeypatch.setattr(sys, "__stdout__", stream)
        for output in (stream, Tee()):
            monkeypatch.setattr(sys, "stdout", output)
            with Display(Job(), Start()) as display:
                display.update(10, 1.0)
                display.update(20, 1.0)
                assert not display.due
        print("a later line", file=stream, flush=True)
    assert [record.getMessage() for record in caplog.records] == [
        "progress is no longer printed: No space left on device"
    ] * 2


@pytest.mark.parametrize("stream", [io.StringIO(), None])
def test_stream_in_memory_is_not_a_terminal(monkeypatch, stream) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stdout", stream)
    display = Display(Job(), Start())
    assert not display.is_live
    display.update(10, 1.0)


def test_terminal_of_unknown_width_shows_bars(monkeypatch) -> None:
    monkeypatch.setattr(progress_bars, "_terminal_size", lambda: os.terminal_size((0, 0)))
    stream = io.StringIO()
    monkeypatch.setattr(sys, "stdout", stream)
    with Display(Job(total_env_steps=100), Start()) as display:
        display.update(40, 1.0)
    assert "40 / 100 steps" in stream.getvalue()
