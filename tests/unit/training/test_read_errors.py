"""A file that the system cannot look up or read is never taken for a missing or a damaged one."""

import errno
import os
from pathlib import Path

import pytest

from galampi.errors import UserError
from galampi.launch.run_state import run_state
from galampi.policies.stored_policy import checkpoint_path
from galampi.results.checkpoint import save_checkpoint
from galampi.results.file_view import FileView
from galampi.runtime.paths import exists
from galampi.training.checkpoints.checkpoint_set import finish_replacement, read_newest
from galampi.training.folder_lock import lock_run_folder
from galampi.training.monitor.best_policy import BestPolicy


def begin_new_run(out):
    with lock_run_folder(out, resume=False):
        pass


@pytest.mark.parametrize(
    ("name", "act"),
    [
        ("kept/best/rank-0000.h5", BestPolicy),
        ("checkpoint.new/complete", lambda out: finish_replacement(out / "checkpoint")),
        ("job.h5", begin_new_run),
        ("job.h5", run_state),
    ],
)
def test_passing_error_of_the_file_system_is_raised(tmp_path, monkeypatch, name, act):
    path, stat = tmp_path / name, os.stat
    for folder in (path.parent, tmp_path / "checkpoint"):
        folder.mkdir(parents=True, exist_ok=True)
    path.touch()

    def fail(target, **options):
        if str(target) == str(path):
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return stat(target, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        with pytest.raises((OSError, UserError), match="Stale file handle"):
            act(tmp_path)
    assert path.exists()


def test_missing_file_does_not_exist(tmp_path):
    (tmp_path / "file").touch()
    assert [exists(tmp_path / name) for name in ("file", "other", "file/inside")] == [True, False, False]


def test_passing_read_error_does_not_select_the_previous_checkpoint(tmp_path, monkeypatch):
    for env_steps in (1, 2):
        save_checkpoint(checkpoint_path(tmp_path, 0), {"counters": {"env_steps": env_steps}}, keeps_previous=True)
    read = FileView.readinto

    def fail(file, buffer):
        if "previous" not in Path(file.name).parts:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(file, buffer)

    with monkeypatch.context() as patch:
        patch.setattr(FileView, "readinto", fail)
        with pytest.raises(UserError, match="Input/output error"):
            read_newest(tmp_path, 0, [])
    assert read_newest(tmp_path, 0, [])[1]["counters"]["env_steps"] == 2
