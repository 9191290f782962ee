"""A file that the system cannot look up is never taken for a missing one."""

import errno
import os

import pytest

from galampi.errors import UserError
from galampi.launch.run_state import run_state
from galampi.runtime.paths import exists
from galampi.training.checkpoints.checkpoint_set import finish_replacement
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
