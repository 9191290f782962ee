"""The checkpoints of all ranks as one set of files."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from galampi.errors import UnreadableError
from galampi.policies.stored_policy import checkpoint_path
from galampi.results.checkpoint import save_checkpoint
from galampi.training.checkpoints.checkpoint_set import finish_replacement, read_newest


def save(out, rank: int, update: int) -> None:
    path = checkpoint_path(out, rank)
    path.parent.mkdir(parents=True, exist_ok=True)
    save_checkpoint(path, {"counters": {"update": update, "env_steps": 0}, "learner": {"z": np.zeros(3, np.float32)}})


@pytest.mark.parametrize("is_complete", [True, False])
def test_other_files_among_checkpoints_survive_an_interrupted_replacement(tmp_path, is_complete) -> None:
    for name in ("checkpoint/rank-0000.h5", "checkpoint.new/rank-0000.h5", "checkpoint.new/rank-0000-best.h5"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    if is_complete:
        (tmp_path / "checkpoint.new/complete").touch()
    finish_replacement(tmp_path / "checkpoint")
    assert sorted(os.listdir(tmp_path / "checkpoint")) == ["rank-0000-best.h5", "rank-0000.h5"]
    kept = "checkpoint.new" if is_complete else "checkpoint"
    assert (tmp_path / "checkpoint/rank-0000.h5").read_text() == f"{kept}/rank-0000.h5"
    assert not (tmp_path / "checkpoint.new").exists()


def test_checkpoints_that_cannot_be_deleted_are_replaced(tmp_path, monkeypatch) -> None:
    """NFS refuses to delete open files. A kill at any step of the replacement leaves the old or the new set."""
    old, new = tmp_path / "checkpoint", tmp_path / "checkpoint.new"
    monkeypatch.setattr("shutil.rmtree", lambda path, ignore_errors=False: None)
    rename = Path.rename

    for number, num_renames in enumerate([0, 1, 2]):
        for folder in (old, new):
            folder.mkdir(exist_ok=True)
            (folder / "rank-0000.h5").write_text(f"{folder.name} {number}")
        (new / "complete").touch()
        left = [num_renames]

        def renamed(self, target, left=left):
            if not left[0]:
                raise KeyboardInterrupt
            left[0] -= 1
            return rename(self, target)

        with monkeypatch.context() as patch:
            patch.setattr(Path, "rename", renamed)
            with suppress(KeyboardInterrupt):
                finish_replacement(old)
        finish_replacement(old)
        assert (old / "rank-0000.h5").read_text() == f"checkpoint.new {number}"
        assert not new.exists() and not (old / "complete").exists()


def test_unreadable_checkpoint_does_not_count_as_damaged(tmp_path, monkeypatch) -> None:
    save(tmp_path, 0, 70)
    previous = tmp_path / "checkpoint/previous"
    previous.mkdir()
    shutil.copy(checkpoint_path(tmp_path, 0), previous)
    save(tmp_path, 0, 80)
    checkpoint_path(tmp_path, 0).write_bytes(b"half")
    assert read_newest(tmp_path, 0)[1]["counters"]["update"] == 70

    def stale(path, *, without=()):
        raise UnreadableError(f"{path}: cannot be read: Stale file handle")

    monkeypatch.setattr(
        "galampi.training.checkpoints.checkpoint_set.load_checkpoint", lambda path, without=(): stale(path)
    )
    with pytest.raises(UnreadableError, match="Stale file handle"):
        read_newest(tmp_path, 0)
