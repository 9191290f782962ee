"""The folder of a run."""

import errno
import os
import time

import pytest

from galampi.results.run_folder import has_begun, new_folder


def test_runs_started_in_the_same_second_get_different_folders(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time, "strftime", lambda form: "20260101-000000")
    names = [new_folder("pong").name for _ in range(3)]
    assert names == ["pong-20260101-000000", "pong-20260101-000000-2", "pong-20260101-000000-3"]


@pytest.mark.parametrize(
    ("number", "expected"), [(errno.ENOENT, False), (errno.ENOTDIR, False), (errno.EACCES, True), (errno.ESTALE, True)]
)
def test_unreadable_run_counts_as_begun(tmp_path, monkeypatch, number, expected) -> None:
    def refuse(*_, **__):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", refuse)
        found = has_begun(tmp_path)
    assert found == expected
