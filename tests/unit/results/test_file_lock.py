"""File locks that allow one writer at a time."""

import errno
import fcntl
import os

import pytest

from galampi.errors import UserError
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


def test_file_system_without_locks_can_be_written(tmp_path, monkeypatch) -> None:
    def refuse(descriptor: int, operation: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)
    with exclusive_writer(tmp_path / "file"):
        pass
