"""Files that are being written, or whose writer was killed, as h5py and xarray see them."""

import os
import shutil
import subprocess

import h5py
import numpy as np
import pytest
from support.rank_files import SKETCH, write_row
from support.stored_transitions import make_rows

from galampi.results import RankFile
from galampi.results.schema import TABLES, TRANSITIONS
from galampi.results.transitions import TransitionWriter, read_pieces
from galampi.results.writer import RankWriter


@pytest.fixture
def writer(tmp_path):
    with RankWriter(tmp_path / "rank-0000.h5", rank=0, sketch=SKETCH) as writer:
        yield writer


def write(writer, first, last):
    for update in range(first, last + 1):
        write_row(writer, update)
    writer.flush()


def test_columns_have_only_true_rows(writer):
    # The later flushes need larger files.
    for first, last in ((1, 0), (1, 3), (4, 9), (10, 70), (71, 72)):
        write(writer, first, last)
        with h5py.File(writer.path) as file:
            assert file["episodes/return"][:].tolist() == list(range(1, last + 1))
            for name in TABLES.keys() - {"restarts", "evaluations"}:
                assert {len(file[name][column.name]) for column in TABLES[name]} == {last}


def test_dataset_that_is_held_open_hides_no_new_rows(writer):
    write(writer, 1, 3)
    with h5py.File(writer.path) as file:
        held = file["episodes/return"]
        assert held[:3].tolist() == [1, 2, 3]
        write(writer, 4, 6)
        assert RankFile(writer.path, 0).episodes["return"].tolist() == [1, 2, 3, 4, 5, 6]
        with h5py.File(writer.path) as again:
            assert again["episodes/return"][:].tolist() == [1, 2, 3]
        with writer.path.open("rb") as stream, h5py.File(stream) as again:
            assert again["episodes/return"][:].tolist() == [1, 2, 3, 4, 5, 6]


def test_rows_are_on_the_disk_before_they_are_counted(writer, monkeypatch):
    def note_counts(descriptor):
        with h5py.File(writer.path) as file:
            at_syncs.append((file["episodes/num_rows"][()], len(file["episodes/return"])))
        assert RankFile(writer.path, 0).episodes.num_rows == update

    at_syncs = []
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", note_counts)
        for update in (1, 2, 3):
            write(writer, update, update)
    assert at_syncs == [(0, 0), (1, 1), (2, 2)]


@pytest.mark.more
def test_xarray_shows_the_true_rows_of_open_and_closed_files(writer, tmp_path):
    xarray = pytest.importorskip("xarray")
    pytest.importorskip("h5netcdf")
    write(writer, 1, 5)
    with TransitionWriter(tmp_path / "transitions.h5", 0, make_rows([1]), 0.0) as transitions:
        transitions.append(make_rows([1, 2, 3]))
        for _ in range(2):
            with xarray.open_dataset(writer.path, group="episodes", engine="h5netcdf") as episodes:
                assert episodes["return"].mean() == episodes["length"].mean() == 3
            with xarray.open_dataset(transitions.path, group=TRANSITIONS.name, engine="h5netcdf") as rows:
                assert dict(rows.sizes) == {"transition": 3, "observation_component": 2, "action_component": 1}
                np.testing.assert_array_equal(rows["next_observation"] - rows["observation"], np.ones((3, 2)))
            writer.close()
            transitions.close()


@pytest.mark.skipif(shutil.which("h5repack") is None, reason="h5repack is not installed (Debian: hdf5-tools)")
@pytest.mark.parametrize("options", [[], ["-l", "CONTI"], ["-f", "GZIP=1"]])
def test_repacked_file_of_a_killed_writer_keeps_its_committed_rows(tmp_path, monkeypatch, options):
    """The writer is killed between its rows 4 and 5 and their commit."""
    with TransitionWriter(tmp_path / "killed.h5", 0, make_rows([1]), 0.0) as writer, monkeypatch.context() as patch:
        writer.append(make_rows([1, 2, 3]))
        command = ["h5repack", *options, writer.path, tmp_path / "packed.h5"]
        patch.setattr(os, "fsync", lambda descriptor: subprocess.run(command, check=True))
        writer.append(make_rows([4, 5]))
    assert [reward for rows in read_pieces(tmp_path / "packed.h5") for reward in rows["reward"]] == [1, 2, 3]
