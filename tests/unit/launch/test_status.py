"""The command `status`, also for runs that cannot be read."""

import errno
import os

import pytest
from support.runs import make_run

from galampi.cli import run
from galampi.job import Job
from galampi.launch.run_state import run_state
from galampi.launch.submit import write_submitted_job
from galampi.results import atomic_files


@pytest.fixture
def closed(monkeypatch):
    """Return a function that makes every file unreadable; tests may run as root, who can read all."""

    def refuse(path, flags, *arguments):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))

    return lambda: monkeypatch.setattr(atomic_files.os, "open", refuse)


def test_unreadable_run_does_not_count_as_failed(tmp_path, capsys, closed) -> None:
    folder = make_run(tmp_path / "run")
    closed()
    assert run(["status", str(folder)]) == 2
    assert capsys.readouterr().out == f"{folder}/job.h5: cannot be read: Permission denied\n"


def test_status_reports_other_folders_beside_an_unreadable_one(tmp_path, capsys, monkeypatch) -> None:
    folder = make_run(tmp_path / "run")

    def refuse(self, pattern):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(self))

    with monkeypatch.context() as patch:
        patch.setattr("pathlib.Path.glob", lambda self, pattern: refuse(self, pattern) if "hers" in str(self) else [])
        assert run(["status", str(tmp_path / "hers"), str(folder)]) == 2
    printed = capsys.readouterr().out
    assert printed == f"{tmp_path}/hers: cannot be read: Permission denied\n{folder}: finished\n"


def test_status_takes_job_h5_for_its_run(tmp_path, capsys) -> None:
    folder = make_run(tmp_path / "run")
    assert run(["status", str(folder / "job.h5")]) == 0
    assert capsys.readouterr().out == f"{folder}: finished\n"
    (folder / "job.h5").write_bytes(b"damaged")
    assert run_state(folder) == "failed"


def test_status_reports_other_runs_of_a_sweep_beside_an_unreadable_one(tmp_path, capsys, monkeypatch) -> None:
    sweep, system_open = tmp_path / "sweep", os.open
    (sweep / "jobs").mkdir(parents=True)
    for number, name in enumerate("ab"):
        (sweep / "jobs" / f"{number}-{name}.toml").touch()
        make_run(sweep / name)

    def refuse(path, flags, *arguments):
        if "/a/" in str(path):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return system_open(path, flags, *arguments)

    monkeypatch.setattr(atomic_files.os, "open", refuse)
    assert run(["status", str(sweep)]) == 2
    printed = capsys.readouterr().out.splitlines()
    assert [line.split()[1] for line in printed[:2]] == ["unreadable", "done"]
    assert printed[2] == "2 runs: 1 done, 1 unreadable"


def test_status_names_a_submitted_job_that_has_not_begun(tmp_path, capsys) -> None:
    write_submitted_job(Job(), tmp_path / "run", dry_run=False)
    assert run(["status", str(tmp_path / "run"), str(tmp_path)]) == 2
    printed = capsys.readouterr().out.splitlines()
    assert "submitted but not begun" in printed[0]
    assert printed[1] == f"{tmp_path}: missing: no job.h5 there"
