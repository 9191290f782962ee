"""Mirroring to TensorBoard: every row appears once, even if the run or the mirror is interrupted."""

import json
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from support import event_files
from support.growing_runs import new_run, resumed, write_rows

from galampi.analysis import polling
from galampi.analysis.mirror import command
from galampi.analysis.mirror import rows as looked_at
from galampi.analysis.mirror.command import RunMirror
from galampi.analysis.mirror.tensorboard import TensorBoardDestination
from galampi.cli import run as run_command
from galampi.errors import ResultsError, UserError
from galampi.results import open_run
from galampi.results.job_file import JobFile
from galampi.results.reader import Table
from galampi.results.writer import RankWriter

pytestmark = pytest.mark.more

pytest.importorskip("tensorboardX")


def follow(run: Path, logs: Path | None = None) -> RunMirror:
    return RunMirror(open_run(run), [lambda found: TensorBoardDestination(found, logs or run.parent / "logs")])


@pytest.fixture
def run(tmp_path) -> Path:
    return new_run(tmp_path / "run")


def shown(run: Path) -> dict[str, list[tuple[int, float]]]:
    return event_files.shown(run.parent / "logs/run/rank-0000")


def assert_shown(run: Path) -> None:
    file = open_run(run).ranks[0]
    found = shown(run)
    for tag, table, column in (
        ("updates/weight", file.updates, "weight"),
        ("updates/update", file.updates, "update"),
        ("episodes/return", file.episodes, "return"),
    ):
        rows = table.read("env_steps", column)
        assert found[tag] == list(zip(rows["env_steps"].tolist(), rows[column].tolist(), strict=True))
    assert {value for _, value in found["evaluations/mean_return"]} == {10.0}, sorted(found)


def test_new_rows_are_added(run) -> None:
    with follow(run) as mirror:
        assert mirror.write_new() == "running"
        with RankWriter(run / "rank-0000.h5", rank=0) as writer:
            for updates in (range(1, 4), range(4, 4), range(4, 9)):
                write_rows(writer, updates, 0.5)
                mirror.write_new()
                assert_shown(run)
        JobFile.set_status(run, "finished")
        assert mirror.write_new() == "finished"
        # Eight rows in each of two tables, and seven evaluations.
        assert mirror.num_events == 8 + 8 + 7


@pytest.mark.parametrize("kept", [True, False])
def test_next_mirror_continues(run, kept) -> None:
    """The next mirror continues even if the previous mirror did not save its last position."""
    state = run.parent / "logs/run/mirror.json"
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
        with follow(run) as mirror:
            mirror.write_new()
            saved_state = state.read_text()
            write_rows(writer, range(4, 7), 0.5)
            mirror.write_new()
        if not kept:
            state.write_text(saved_state)
        write_rows(writer, range(7, 9), 0.5)
    with follow(run) as mirror:
        mirror.write_new()
    assert_shown(run)


@pytest.mark.parametrize("followed", [True, False])
def test_resume_replaces_rows_after_the_checkpoint(run, followed) -> None:
    """Rows after the checkpoint are dropped, whether or not a mirror runs during the resume."""
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 9), 0.5)
    mirror = follow(run)
    mirror.write_new()
    if not followed:
        mirror.close()
    for update in (6, 4):
        with resumed(run, update) as writer:
            write_rows(writer, range(update + 1, 12), 1.0 + update)
    if not followed:
        mirror = follow(run)
    with mirror:
        mirror.write_new()
    assert_shown(run)
    assert [value for _, value in shown(run)["updates/weight"]] == [0.5] * 4 + [5.0] * 7


def test_run_started_anew_replaces_all_rows(run) -> None:
    with follow(run) as mirror:
        for weight, last, start_s in ((0.5, 9, 0.0), (2.0, 4, 0.25)):
            with RankWriter(run / "rank-0000.h5", rank=0) as writer:
                write_rows(writer, range(1, last), weight, start_s)
            mirror.write_new()
            assert_shown(run)
            (run / "rank-0000.h5").unlink()


def test_run_started_anew_between_two_mirrors_replaces_all_rows(run) -> None:
    for weight, start_s in ((0.5, 0.0), (2.0, 0.25)):
        (run / "rank-0000.h5").unlink(missing_ok=True)
        with RankWriter(run / "rank-0000.h5", rank=0) as writer:
            write_rows(writer, range(1, 9), weight, start_s)
        with follow(run) as mirror:
            mirror.write_new()
        assert_shown(run)


def test_files_being_replaced_are_read_later(run, monkeypatch) -> None:
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    whole = (run / "rank-0000.h5").read_bytes()

    def sleep(period_s: float) -> None:
        (run / "rank-0000.h5").write_bytes(whole)
        JobFile.set_status(run, "finished")

    monkeypatch.setattr(polling.time, "sleep", sleep)
    destination = partial(TensorBoardDestination, folder=run.parent / "logs")
    (run / "rank-0000.h5").write_bytes(whole[:100])
    command.mirror([run], [destination])
    assert_shown(run)
    monkeypatch.setattr(polling, "GIVE_UP_AFTER_S", 0.0)
    (run / "rank-0000.h5").write_bytes(whole[:100])
    with pytest.raises(ResultsError, match="not an HDF5 file"):
        command.mirror([run], [destination])


def test_runs_of_the_same_name_get_different_folders(run) -> None:
    other = new_run(run.parent / "others/run")
    with follow(run) as first, follow(other, run.parent / "logs") as second:
        first.write_new()
        second.write_new()
    assert {path.parent.name for path in run.parent.glob("logs/*/mirror.json")} == {"run", "run-2"}


def test_unusable_log_folder_is_refused(run) -> None:
    with follow(run) as mirror:
        with pytest.raises(UserError, match="logs/run: is being written by another process"):
            follow(run)
        mirror.write_new()
    (run.parent / "exported/run/rank-0000").mkdir(parents=True)
    with pytest.raises(UserError, match="exported/run: holds events already"):
        follow(run, run.parent / "exported")
    (run.parent / "file").touch()
    with pytest.raises(UserError, match="file/run: cannot be written: Not a directory"):
        follow(run, run.parent / "file")


@pytest.mark.parametrize("text", ["", '{"run', "[]", "{}", '{"run": 1, "ranks": {}}'])
def test_damaged_state_is_refused(run, text) -> None:
    with follow(run) as mirror:
        mirror.write_new()
    (run.parent / "logs/run/mirror.json").write_text(text)
    with pytest.raises(UserError, match=r"mirror\.json: damaged; choose another folder"):
        follow(run)


def test_run_given_twice_is_mirrored_once(run, capsys) -> None:
    JobFile.set_status(run, "finished")
    (run.parent / "latest").symlink_to(run)
    words = ["mirror", str(run), str(run.parent / "latest"), str(run), "--tensorboard", str(run.parent / "logs")]
    assert run_command(words) == 0
    assert len(capsys.readouterr().out.splitlines()) == 1
    assert [path.name for path in (run.parent / "logs").iterdir()] == ["run"]


def test_runs_of_a_sweep_are_mirrored_when_they_begin(tmp_path, monkeypatch, capsys) -> None:
    sweep = tmp_path / "sweep"
    (sweep / "jobs").mkdir(parents=True)
    for number, name in enumerate(("seed-0", "seed-1")):
        (sweep / "jobs" / f"{number}-{name}.toml").touch()
    with pytest.raises(UserError, match="none of its 2 runs has begun"):
        run_command(["mirror", str(sweep), "--tensorboard", str(tmp_path / "logs")])
    first = new_run(sweep / "seed-0")

    def sleep(period_s: float) -> None:
        if not (sweep / "seed-1").exists():
            new_run(sweep / "seed-1")
            return
        JobFile.set_status(first, "finished")
        JobFile.set_status(sweep / "seed-1", "finished")

    monkeypatch.setattr(polling.time, "sleep", sleep)
    assert run_command(["mirror", str(sweep), "--tensorboard", str(tmp_path / "logs")]) == 0
    printed = capsys.readouterr().out.splitlines()
    assert printed[0] == "1 of 2 runs have not begun; they are mirrored once they begin"
    assert [line.partition(": ")[2][:8] for line in printed[1:]] == ["running,", "running,", "finished", "finished"]
    assert {path.name for path in (tmp_path / "logs").iterdir()} == {"seed-0", "seed-1"}
    # `SWEEP/*` expands to the run folders and the sweep's `jobs` folder.
    for command_name, *options in (["mirror", "--tensorboard", str(tmp_path / "logs")], ["watch"]):
        assert run_command([command_name, *map(str, sorted(sweep.iterdir())), *options]) == 0
        with pytest.raises(UserError, match="jobs: no run here"):
            run_command([command_name, str(sweep / "jobs"), *options])


@pytest.mark.parametrize("option", ["--tensorboard", "--wandb", "--mlflow"])
def test_empty_destination_is_refused(run, option) -> None:
    with pytest.raises(UserError, match=f"{option}: is empty"):
        run_command(["mirror", str(run), option, ""])


def test_mirror_ends_when_the_run_is_finished(run, monkeypatch, capsys) -> None:
    monkeypatch.setattr(polling.time, "sleep", lambda period_s: JobFile.set_status(run, "finished"))
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    assert run_command(["mirror", str(run), "--tensorboard", str(run.parent / "logs")]) == 0
    assert capsys.readouterr().out.splitlines() == [
        f"{run}: {status}, 8 events so far" for status in ("running", "finished")
    ]
    assert_shown(run)


def test_mirror_continues_with_other_runs_when_one_is_deleted(run, monkeypatch, capsys) -> None:
    other = new_run(run.parent / "other")
    monkeypatch.setattr(polling, "GIVE_UP_AFTER_S", 0.0)
    moments = iter(range(10))

    def sleep(period_s: float) -> None:
        match next(moments):
            case 0:
                shutil.rmtree(other)
            case 1:
                with RankWriter(run / "rank-0000.h5", rank=0) as writer:
                    write_rows(writer, range(1, 4), 0.5)
            case 2:
                JobFile.set_status(run, "finished")

    monkeypatch.setattr(polling.time, "sleep", sleep)
    with pytest.raises(ResultsError, match="other"):
        run_command(["mirror", str(run), str(other), "--tensorboard", str(run.parent / "logs")])
    printed = capsys.readouterr().out
    assert f"{other}: unreadable" in printed and f"{run}: finished" in printed
    assert_shown(run)


def test_destination_that_fails_gets_no_second_try_and_other_runs_go_on(run, monkeypatch, capsys) -> None:
    other, tries = new_run(run.parent / "other"), []
    monkeypatch.setattr(polling.time, "sleep", lambda period_s: JobFile.set_status(run, "finished"))

    class Full(TensorBoardDestination):
        def write(self, written, ranks):
            tries.append(written.path.name)
            if written.path == other:
                raise UserError("no space left")
            return super().write(written, ranks)

    with pytest.raises(UserError, match="no space left"):
        command.mirror([other, run], [partial(Full, folder=run.parent / "logs")])
    assert tries == ["other", "run", "run"]
    assert f"{other} is no longer mirrored" in capsys.readouterr().out


def test_each_poll_reads_only_the_end_of_a_long_run(run, monkeypatch) -> None:
    monkeypatch.setattr(looked_at, "_TAIL_ROWS", 10)
    read, num_read = Table.read, []

    def reading(self, *names, start=0, stop=None):
        found = read(self, *names, start=start, stop=stop)
        if self.schema.name in looked_at.RankRows.tables:
            num_read.append(len(next(iter(found.values()))))
        return found

    monkeypatch.setattr(Table, "read", reading)
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 300), 0.5)
    with follow(run) as mirror:
        mirror.write_new()
        with resumed(run, 299) as writer:
            write_rows(writer, range(300, 303), 0.5)
        mirror.write_new()
        num_read.clear()
        mirror.write_new()
        assert max(num_read) <= 10
        assert_shown(run)


@pytest.mark.parametrize("step", [0, 79, 80, 81, 5 * 80, 296 * 80, 299 * 80, 299 * 80 + 1])
@pytest.mark.parametrize("tail", [4, 1000])
def test_first_row_finds_env_steps(run, monkeypatch, step, tail) -> None:
    monkeypatch.setattr(looked_at, "_TAIL_ROWS", tail)
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 300), 0.5)
    file = open_run(run).ranks[0]
    known = looked_at.RankRows(file)
    for side in ("left", "right"):
        assert known.first_row("updates", step, side) == np.searchsorted(file.updates["env_steps"], step, side)


def test_state_hides_the_path_of_the_run_and_one_with_the_path_continues(run) -> None:
    with follow(run) as mirror:
        mirror.write_new()
    path = run.parent / "logs/run/mirror.json"
    state = json.loads(path.read_text())
    assert "run" not in state["run"]
    path.write_text(json.dumps(state | {"run": "../../run"}))
    with follow(run) as mirror:
        mirror.write_new()
    assert [each.name for each in (run.parent / "logs").iterdir()] == ["run"]
