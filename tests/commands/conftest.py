"""Fixtures of the tests of whole commands."""

import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.commands import SMALL_JOB, Command

# Under nohup, the commands that tests start would inherit the ignored SIGHUP.
signal.signal(signal.SIGHUP, signal.SIG_DFL)


@pytest.fixture
def galampi() -> Iterator[Callable[..., Command]]:
    """Yield a function that starts commands, and kill the commands that outlive the test."""
    started: list[Command] = []

    def start(*arguments: object, **settings: Any) -> Command:
        started.append(Command(*arguments, **settings))
        return started[-1]

    yield start
    for command in started:
        if command.process.poll() is None:
            command.kill()


@pytest.fixture
def small_job(tmp_path: Path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(SMALL_JOB)
    return path
