"""A node loses power while a run saves: each write is lost, zeroed or cut off in turn."""

import logging
import os
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from support.replay_envs import aim_job

import galampi
from galampi.results import RankFile

TRANSITIONS, RESULTS = "transitions/start-0000-rank-0000.h5", "rank-0000.h5"
JOB = aim_job(checkpoint__every_updates=8, record__sketch_every_s=1e-3, total_env_steps=36)
FAULTS = {
    "lost": lambda contents: b"",
    "zeroed": lambda contents: bytes(len(contents)),
    "cut off": lambda contents: contents[: len(contents) // 2],
}


def train(out, settings, **arguments):
    return galampi.train(galampi.load_job(None, settings), out, quiet=True, **arguments)[0]


@pytest.fixture(scope="module")
def recording(tmp_path_factory):
    """Return copies of a run before and after its second save, and the writes in between."""
    folder, writes, pwrite = tmp_path_factory.mktemp("power").resolve(), [], os.pwrite

    def record(descriptor, contents, offset):
        if (folder / "before").exists() and not (folder / "after").exists():
            writes.append(
                (str(Path(f"/proc/self/fd/{descriptor}").readlink().relative_to(folder / "run")), offset, contents)
            )
        return pwrite(descriptor, contents, offset)

    def copy(progress):
        if name := {15: "before", 17: "after"}.get(progress.update):
            shutil.copytree(folder / "run", folder / name)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "pwrite", record)
        # Flushes by the clock would move rows out of the save.
        patch.setattr("galampi.training.transition_store.flush_period_s", lambda num_ranks: 1e6)
        patch.setattr("galampi.training.output.recorder.flush_period_s", lambda num_ranks: 1e6)
        train(folder / "run", JOB, callback=copy)
    return folder / "before", folder / "after", writes


def crash(recording, out, torn=None, fault=None, *, has_later_writes=True):
    """Make the run as it is on the disk if one write has a fault. The second checkpoint does not exist yet."""
    before, _, writes = recording
    shutil.rmtree(out, ignore_errors=True)
    shutil.copytree(before, out)
    for number, (name, offset, contents) in enumerate(writes if has_later_writes else writes[: torn + 1]):
        with (out / name).open("r+b") as file:
            file.seek(offset)
            file.write(FAULTS[fault](contents) if number == torn else contents)
    return out


def writes_to(recording, name):
    return [number for number, write in enumerate(recording[2]) if write[0] == name]


def num_dropped(caplog):
    return sum(map(int, re.findall(r"dropped (\d+) row", caplog.text)))


def test_recording_has_every_write(recording, tmp_path):
    out = crash(recording, tmp_path / "run")
    for name in (TRANSITIONS, RESULTS):
        assert (out / name).read_bytes() == (recording[1] / name).read_bytes() != (recording[0] / name).read_bytes()


@pytest.mark.more
@pytest.mark.parametrize("has_later_writes", [True, False])
@pytest.mark.parametrize("fault", FAULTS)
def test_every_whole_transition_is_kept_and_no_other(recording, tmp_path, caplog, fault, has_later_writes):
    saved, written = (galampi.open_run(each).transitions() for each in recording[:2])
    known = {row.tobytes(): number for number, row in enumerate(written["observation"])}
    counts = []
    for torn in writes_to(recording, TRANSITIONS):
        caplog.clear()
        out = crash(recording, tmp_path / f"{torn}", torn, fault, has_later_writes=has_later_writes)
        rows = galampi.open_run(out).transitions()
        numbers = [known[row.tobytes()] for row in rows["observation"]]
        assert numbers[: len(saved["rank"])] == list(range(len(saved["rank"])))
        for name in rows.keys() - {"transition", "truncated"}:
            np.testing.assert_array_equal(rows[name], written[name][numbers], name)
        assert (rows["truncated"] >= written["truncated"][numbers]).all()
        assert num_dropped(caplog) == (len(known) - len(numbers)) * has_later_writes
        counts.append(len(numbers))
    # The last write is that of the counter, without which the rows are whole all the same.
    assert counts[-1] == len(known) > min(counts)


@pytest.mark.more
@pytest.mark.parametrize(
    "fault", ["zeroed", *(pytest.param(each, marks=pytest.mark.more) for each in ("lost", "cut off"))]
)
def test_tables_of_a_rank_end_before_their_first_torn_row(recording, tmp_path, caplog, fault):
    saved, written = (RankFile(each / RESULTS, 0) for each in recording[:2])
    tables = {name: written.table(name).read() for name in ("updates", "episodes", "sketches")}
    num_torn = 0
    for torn in writes_to(recording, RESULTS):
        caplog.clear()
        rank, num_missing = RankFile(crash(recording, tmp_path / f"{torn}", torn, fault) / RESULTS, 0), 0
        for name, columns in tables.items():
            num_rows = rank.table(name).num_rows
            assert num_rows >= saved.table(name).num_rows > 0
            num_missing += written.table(name).num_rows - num_rows
            for column, values in rank.table(name).read().items():
                np.testing.assert_array_equal(values, columns[column][:num_rows], column)
        assert num_dropped(caplog) == num_missing
        num_torn += num_missing > 0
        shutil.rmtree(tmp_path / f"{torn}")
    assert num_torn > 20


@pytest.mark.more
@pytest.mark.parametrize("first", [3, *(pytest.param(each, marks=pytest.mark.slow) for each in range(4, 19))])
def test_resume_goes_on_with_the_whole_rows(recording, tmp_path, caplog, first):
    caplog.set_level(logging.INFO)
    num_written = len(galampi.open_run(recording[1]).transitions()["rank"])
    for torn in range(first, len(recording[2]), 16):
        out = crash(recording, tmp_path / "run", torn, "zeroed")
        num_whole = len(galampi.open_run(out).transitions()["rank"])
        caplog.clear()
        os.utime(out / TRANSITIONS, ns=(torn, torn))  # A process warns once of each version of a file.
        run = galampi.open_run(train(out, JOB, resume="yes"))
        assert f"{num_whole} stored transitions are loaded" in caplog.messages
        assert ("rows of /transitions" in caplog.text) == (
            recording[2][torn][0] == TRANSITIONS and num_whole < num_written
        )
        updates = run.ranks[0].updates
        assert run.status == "finished" and updates["env_steps"][-1] == len(run.transitions()["rank"]) >= 36
        assert (np.diff(updates["update"]) == 1).all() and (updates["time_s"] > 0).all()


def test_new_run_takes_the_whole_rows(recording, tmp_path, caplog):
    source = crash(recording, tmp_path / "source", writes_to(recording, TRANSITIONS)[3], "zeroed")
    out = train(tmp_path / "run", aim_job(learner__transitions_from=str(source), total_env_steps=1))
    num_saved, num_written = (len(galampi.open_run(each).transitions()["rank"]) for each in recording[:2])
    assert (galampi.open_run(out).transitions()["rank"] == -1).sum() == num_saved
    assert num_dropped(caplog) == num_written - num_saved > 0


@pytest.mark.more
@pytest.mark.parametrize("fault", ["zeroed", "cut off", "end zeroed", "middle zeroed"])
def test_torn_checkpoint_gives_way_to_the_previous_one(recording, tmp_path, caplog, fault):
    path = shutil.copytree(recording[1], tmp_path / "run") / "checkpoint/rank-0000.h5"
    contents = bytearray(path.read_bytes())
    if fault in FAULTS:
        contents = FAULTS[fault](contents)
    else:
        start = len(contents) * 3 // 4
        contents[start : start + 512 if fault == "middle zeroed" else None] = bytes(
            512 if fault == "middle zeroed" else len(contents) - start
        )
    path.write_bytes(contents)
    assert galampi.open_run(train(tmp_path / "run", JOB, resume="yes")).status == "finished"
    assert "using the previous checkpoint" in caplog.text


def test_file_is_on_the_disk_before_it_gets_its_name(tmp_path, monkeypatch):
    unsynced, renamed, fsync, pwrite, rename = {}, [], os.fsync, os.pwrite, Path.rename

    def note_sync(descriptor):
        fsync(descriptor)
        unsynced[os.fstat(descriptor).st_ino] = False

    def note_write(descriptor, contents, offset):
        unsynced[os.fstat(descriptor).st_ino] = True
        return pwrite(descriptor, contents, offset)

    def note_rename(path, target):
        assert not unsynced.pop(path.stat().st_ino), path
        renamed.append(str(target.relative_to(tmp_path)))
        return rename(path, target)

    monkeypatch.setattr(os, "fsync", note_sync)
    monkeypatch.setattr(os, "pwrite", note_write)
    monkeypatch.setattr(Path, "rename", note_rename)
    train(tmp_path, aim_job(total_env_steps=4))
    assert {TRANSITIONS, RESULTS, "job.h5", "checkpoint/rank-0000.h5"} <= set(renamed)
