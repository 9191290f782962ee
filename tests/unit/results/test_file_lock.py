"""File locks that allow one writer at a time."""

import errno
import fcntl
import os
import socket

import pytest

from galampi.errors import UserError
from galampi.results import file_lock
from galampi.results.file_lock import exclusive_writer


@pytest.mark.parametrize("name", ["scores.json", "logs"])
def test_second_writer_is_refused_and_lock_files_are_removed(tmp_path, name) -> None:
    (tmp_path / "logs").mkdir()
    path = tmp_path / name
    for _ in range(2):
        refused = pytest.raises(UserError, match=rf"^.*/{name}: is being written by another process;")
        with exclusive_writer(path), refused, exclusive_writer(path):
            pass
    assert [file for _, _, files in os.walk(tmp_path) for file in files] == []


def test_lock_file_of_a_killed_writer_does_not_lock(tmp_path) -> None:
    (tmp_path / ".scores.json.lock").touch()
    with exclusive_writer(tmp_path / "scores.json"):
        pass


def test_unwritable_path_is_refused(tmp_path) -> None:
    (tmp_path / "file").touch()
    refused = pytest.raises(UserError, match="file/below: cannot be written: Not a directory")
    with refused, exclusive_writer(tmp_path / "file/below"):
        pass


def test_lock_on_a_removed_file_is_taken_again(tmp_path, monkeypatch) -> None:
    """Writer 1 removes the lock file after writer 2 has opened it. Writer 3 then recreates and locks the file."""
    lock, flock, third = tmp_path / ".file.lock", fcntl.flock, []

    def late(descriptor: int, operation: int) -> None:
        if not third:
            lock.unlink()
            third.append(os.open(lock, os.O_CREAT | os.O_RDWR))
            flock(third[0], operation)
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", late)
    with pytest.raises(UserError, match="is being written by another process"), exclusive_writer(tmp_path / "file"):
        pass
    os.close(third[0])


@pytest.fixture(params=["no locks", "locks of one node"])
def weak_locks(request, monkeypatch):
    """Make flock useless, and give each writer its own node if the locks hold on one node."""

    def flock(descriptor: int, operation: int) -> None:
        if request.param == "no locks":
            raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", flock)
    if request.param != "no locks":
        monkeypatch.setattr(socket, "gethostname", iter(f"node-{number}" for number in range(9)).__next__)
    monkeypatch.setattr(file_lock, "_TOUCH_PERIOD_S", 0.01, raising=False)


def test_second_writer_is_refused_without_the_help_of_flock(tmp_path, weak_locks) -> None:
    for _ in range(2):
        refused = pytest.raises(UserError, match="is being written by another process")
        with exclusive_writer(tmp_path / "file"), refused, exclusive_writer(tmp_path / "file"):
            pass


def test_killed_writer_is_followed_without_the_help_of_flock(tmp_path, weak_locks, monkeypatch) -> None:
    monkeypatch.setattr(file_lock, "_MAX_SILENCE_S", 0.05)
    (tmp_path / ".file.lock").write_text("another node")
    with exclusive_writer(tmp_path / "file"):
        assert (tmp_path / ".file.lock").read_text() != "another node"
