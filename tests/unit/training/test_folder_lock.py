"""The folder of a run: one job at a time, and no files left if no run has begun."""

import os

import numpy as np
import pytest

from galampi.errors import UserError
from galampi.policies.stored_policy import checkpoint_path
from galampi.results.checkpoint import load_checkpoint, save_checkpoint
from galampi.results.run_folder import move_old_run
from galampi.training.folder_lock import lock_run_folder, restore_old_run


def lock(out, **settings):
    return lock_run_folder(out, resume=False, **settings)


def test_refused_job_leaves_no_folder(tmp_path) -> None:
    with pytest.raises(KeyError), lock(tmp_path / "runs" / "a"):
        assert (tmp_path / "runs" / "a" / "lock").exists()
        raise KeyError
    assert not (tmp_path / "runs" / "a").exists()


@pytest.mark.parametrize("name", [None, "notes.txt"])
def test_existing_folder_keeps_its_files(tmp_path, name) -> None:
    names = [] if name is None else [name]
    for each in names:
        (tmp_path / each).touch()
    with lock(tmp_path):
        pass
    assert os.listdir(tmp_path) == names


def test_new_folder_is_removed_unless_it_holds_files(tmp_path) -> None:
    for name in ("empty", "log"):
        (tmp_path / name).mkdir()
    (tmp_path / "log" / "slurm.out").touch()
    for name in ("empty", "log"):
        with lock(tmp_path / name, is_new=True):
            pass
    assert not (tmp_path / "empty").exists()
    assert os.listdir(tmp_path / "log") == ["slurm.out"]


def test_folder_is_locked_during_the_context(tmp_path) -> None:
    with lock(tmp_path):
        with pytest.raises(UserError, match="in use by a job that is still running"), lock(tmp_path):
            pass
        assert (tmp_path / "lock").exists()
        # A run has begun.
        (tmp_path / "job.h5").touch()
    with lock_run_folder(tmp_path, resume=True):
        pass
    assert sorted(os.listdir(tmp_path)) == ["job.h5", "lock"]


def test_lock_of_another_job_is_not_removed(tmp_path) -> None:
    """The folder was renamed, and another job has taken its name."""
    with lock(tmp_path / "a"):
        (tmp_path / "a").rename(tmp_path / "b")
        other = lock(tmp_path / "a")
        other.__enter__()
    assert os.listdir(tmp_path / "a") == ["lock"]
    other.__exit__(None, None, None)


def test_removed_lock_file_is_created_again(tmp_path, monkeypatch) -> None:
    removed = []

    def flock(descriptor, operation):
        if not removed:
            (tmp_path / "lock").unlink()
            removed.append(descriptor)

    monkeypatch.setattr("fcntl.flock", flock)
    with lock(tmp_path):
        assert (tmp_path / "lock").exists() and removed


@pytest.mark.parametrize("has_begun", [True, False])
def test_old_run_is_restored_unless_a_new_one_has_begun(tmp_path, has_begun) -> None:
    for name in ("job.h5", "rank-0000.h5", "checkpoint/rank-0000.h5"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("old")
    old_run = move_old_run(tmp_path)
    (tmp_path / "checkpoint").mkdir()
    for name in ("rank-0000.h5", "rank-0001.h5", *(["job.h5"] if has_begun else [])):
        (tmp_path / name).write_text("new")
    restore_old_run(tmp_path, old_run)
    there = {str(path.relative_to(tmp_path)): path.read_text() for path in tmp_path.rglob("*.h5")}
    if has_begun:
        assert there["job.h5"] == "new" and there["before-1/job.h5"] == "old"
    else:
        assert there == {"job.h5": "old", "rank-0000.h5": "old", "checkpoint/rank-0000.h5": "old"}
        assert not old_run.exists()


@pytest.mark.parametrize("name", ["checkpoint/model.pt", "checkpoint.new/rank-0000.h5", "kept/best/model.pt"])
def test_checkpoints_without_a_run_are_refused_and_kept(tmp_path, name) -> None:
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_text("of another program")
    with pytest.raises(UserError, match=f"holds {name[:8]}.*no job.h5; choose another --out"), lock(tmp_path):
        pass
    assert (tmp_path / name).read_text() == "of another program"


def save(out, rank: int, update: int) -> None:
    path = checkpoint_path(out, rank)
    path.parent.mkdir(parents=True, exist_ok=True)
    save_checkpoint(path, {"counters": {"update": update}, "learner": {"z": np.zeros(3, np.float32)}})


def test_first_checkpoints_of_an_interrupted_start_are_overwritten(tmp_path) -> None:
    """A kill between the first checkpoints and `job.h5` leaves these files, also after an old run was moved aside."""
    for name in ("job.h5", "rank-0000.h5"):
        (tmp_path / name).write_text("old")
    save(tmp_path, 0, 70)
    old_run = move_old_run(tmp_path)
    for rank in (0, 1):
        save(tmp_path, rank, 0)
    (tmp_path / "checkpoint/rank-0002.h5.part").write_text("half of one")
    with lock(tmp_path):
        assert not (tmp_path / "checkpoint").exists()
    save(tmp_path, 0, 0)
    restore_old_run(tmp_path, old_run)
    assert load_checkpoint(checkpoint_path(tmp_path, 0))["counters"]["update"] == 70


def test_later_checkpoints_without_job_file_are_refused(tmp_path) -> None:
    save(tmp_path, 0, 0)
    save(tmp_path, 1, 5)
    with (
        pytest.raises(UserError, match=r"holds checkpoint/rank-0001\.h5, where a run keeps its checkpoints"),
        lock(tmp_path),
    ):
        pass
    assert len(list((tmp_path / "checkpoint").iterdir())) == 2


def test_files_of_an_interrupted_start_are_removed_and_similar_names_kept(tmp_path) -> None:
    (tmp_path / "checkpoint").mkdir()
    for name in ("rank-0000.h5", "rank-0001.h5.part", "rank-2024.h5.bak", "rank-1-notes.h5", "rank-12.h5"):
        (tmp_path / name).touch()
    with lock(tmp_path):
        assert sorted(os.listdir(tmp_path)) == ["lock", "rank-1-notes.h5", "rank-12.h5", "rank-2024.h5.bak"]


def test_all_files_of_a_run_move_and_no_others(tmp_path) -> None:
    own = {"job.h5", "rank-0000.h5", "rank-0000.h5.damaged", "evaluation.h5", "evaluation-rank-3.h5"}
    own |= {"fresh-episodes.h5", "local", "simulators", "report"}
    for name in (*own, "submitted.toml", "thesis.txt"):
        (tmp_path / name).touch()
    assert set(os.listdir(move_old_run(tmp_path))) == own
    assert sorted(os.listdir(tmp_path)) == ["before-1", "submitted.toml", "thesis.txt"]


def test_old_run_is_restored_beside_the_logs_of_a_failed_start(tmp_path) -> None:
    (tmp_path / "job.h5").touch()
    for text in ("old", "new"):
        (tmp_path / "simulators").mkdir()
        (tmp_path / "simulators/0.log").write_text(text)
        if text == "old":
            old_run = move_old_run(tmp_path)
    restore_old_run(tmp_path, old_run)
    assert (tmp_path / "job.h5").exists()
    assert [(each / "simulators/0.log").read_text() for each in (old_run, tmp_path)] == ["old", "new"]


def test_local_parameters_without_a_run_are_refused(tmp_path) -> None:
    (tmp_path / "local").mkdir()
    (tmp_path / "local/task-0001.h5").touch()
    with pytest.raises(UserError), lock(tmp_path):
        pass
