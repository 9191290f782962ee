"""Runs in pandas, xarray (engine h5netcdf) and h5dump; all optional."""

import shutil
import signal
import subprocess
import sys

import h5py
import numpy as np
import pytest
from support import rank_files
from support.growing_runs import new_run, write_rows
from support.rank_files import SKETCH, write_row

from galampi.results import open_run
from galampi.results.job_file import JobFile
from galampi.results.schema import TABLES
from galampi.results.writer import RankWriter

pytestmark = pytest.mark.more

EXTRA = "not installed; `pip install galampi[notebook]` brings it"


@pytest.fixture
def run(tmp_path):
    """Make a run of two ranks with five and six rows, and a third that has not begun to write."""
    JobFile.create(tmp_path, {}, num_ranks=3)
    for rank in range(2):
        with RankWriter(tmp_path / f"rank-{rank:04d}.h5", rank=rank, sketch=SKETCH) as writer:
            for update in range(1, 6 + rank):
                write_row(writer, update)
    return tmp_path


@pytest.fixture
def killed_run(tmp_path):
    """Make a run whose only rank was killed while writing."""
    JobFile.create(tmp_path, {}, num_ranks=1)
    command = [sys.executable, rank_files.__file__, "endless", tmp_path / "rank-0000.h5"]
    writer = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert writer.stdout is not None
    writer.stdout.readline()
    writer.send_signal(signal.SIGKILL)
    writer.communicate()
    return tmp_path


def test_pandas(run):
    pytest.importorskip("pandas", reason=EXTRA)
    opened = open_run(run)
    frame = opened.to_pandas()
    assert list(frame.columns) == ["rank", *opened.ranks[0].updates, "job_env_steps"]
    assert frame["rank"].tolist() == [0] * 5 + [1] * 6
    assert frame["weight"].tolist() == [1, 2, 3, 4, 5, 1, 2, 3, 4, 5, 6]
    assert frame["sent"].dtype == np.int64
    assert len(opened.to_pandas("episodes")) == 11
    assert opened.to_pandas("sketches").shape == (11, 3 + 8)
    assert opened.to_pandas("restarts").empty
    assert opened.ranks[1].episodes.to_pandas()["return"].tolist() == [1, 2, 3, 4, 5, 6]


def test_xarray_of_all_ranks(run):
    pytest.importorskip("xarray", reason=EXTRA)
    opened = open_run(run)
    updates = opened.to_xarray()
    assert dict(updates.sizes) == {"rank": 2, "update": 6}
    assert updates["weight"].sel(rank=1, update=6) == 6
    assert np.isnan(updates["weight"].sel(rank=0, update=6))
    assert updates["time_s"].attrs["units"] == "s"
    assert opened.to_xarray("episodes").sizes["episode"] == 6
    assert dict(opened.to_xarray("sketches").sizes) == {"rank": 2, "update": 6, "component": 8}
    assert opened.to_xarray("restarts").sizes["restart"] == 0


@pytest.mark.parametrize("table", TABLES)
def test_xarray_opens_the_groups_itself(run, table):
    xarray = pytest.importorskip("xarray", reason=EXTRA)
    pytest.importorskip("h5netcdf", reason=EXTRA)
    with xarray.open_dataset(run / "rank-0001.h5", group=table, engine="h5netcdf") as dataset:
        assert TABLES[table].scale in dataset.dims
        for column in TABLES[table]:
            assert dataset[column.name].attrs["units"] == column.units
            assert dataset[column.name].dims[0] == TABLES[table].scale
        if table not in ("restarts", "evaluations"):
            assert dataset[TABLES[table].scale].values.tolist() == [1, 2, 3, 4, 5, 6]
            assert dataset["num_rows"] == 6


def test_xarray_opens_the_groups_of_a_killed_file(killed_run):
    xarray = pytest.importorskip("xarray", reason=EXTRA)
    pytest.importorskip("h5netcdf", reason=EXTRA)
    path = killed_run / "rank-0000.h5"
    with xarray.open_dataset(path, group="updates", engine="h5netcdf") as dataset:
        # A kill within a commit leaves some columns shorter, and xarray fills them with NaN.
        weights = dataset["weight"].values[~np.isnan(dataset["weight"].values)]
        np.testing.assert_array_equal(weights, np.arange(1, len(weights) + 1))
        assert len(weights) >= dataset["num_rows"] >= 3


@pytest.mark.skipif(shutil.which("h5dump") is None, reason="h5dump is not installed (Debian: hdf5-tools)")
def test_h5dump(run):
    command = ["h5dump", "-d", "/ranks/0001/updates/sent", "-y", "-A", "0", "job.h5"]
    shown = subprocess.run(command, cwd=run, capture_output=True, text=True, check=False)
    assert shown.returncode == 0
    assert "1, 2, 3, 4, 5, 6" in shown.stdout


@pytest.mark.skipif(shutil.which("h5dump") is None, reason="h5dump is not installed (Debian: hdf5-tools)")
def test_h5dump_of_a_killed_file(killed_run):
    command = ["h5dump", "-d", "/updates/num_rows", "-y", "rank-0000.h5"]
    shown = subprocess.run(command, cwd=killed_run, capture_output=True, text=True, check=False)
    assert shown.returncode == 0
    with h5py.File(killed_run / "rank-0000.h5") as file:
        assert str(file["updates/num_rows"][()]) in shown.stdout


@pytest.mark.parametrize("table", ["episodes", "updates"])
def test_data_frame_has_the_env_steps_of_all_ranks(tmp_path, table):
    """Ranks 0 and 1 take 80 env steps a second. Rank 2 has left the job after two seconds."""
    run = new_run(tmp_path, num_ranks=2)
    for rank, num_updates in enumerate([4, 4, 2]):
        with RankWriter(run / f"rank-{rank:04}.h5", rank=rank) as writer:
            write_rows(writer, range(1, num_updates + 1), 1.0)
    frame = open_run(run).to_pandas(table)
    assert frame["env_steps"].tolist() == [80, 160, 240, 320] * 2 + [80, 160]
    assert frame["job_env_steps"].tolist() == [240, 480, 640, 800] * 2 + [240, 480]


def test_number_of_the_info_named_job_env_steps_is_kept(tmp_path):
    with RankWriter(new_run(tmp_path) / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, [1], 1.0)
        own = {"job_env_steps": 7}
        writer.write_episode(episodic_return=1, length=1, env_steps=80, time_s=1, simulator=0, numbers=own)
    last = open_run(tmp_path).to_pandas("episodes").iloc[-1]
    assert (last["job_env_steps"], last["job_env_steps_"]) == (80, 7)
