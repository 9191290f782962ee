"""Runs that declare implausible sizes are refused at once, before memory is allocated for them."""

import resource
import subprocess
import sys

import h5py
import pytest
from support.runs import make_run

from galampi.results import open_run
from galampi.results.schema import MAX_RANKS

pytestmark = pytest.mark.more

MEMORY_BYTES = 4 * 2**30
COMMANDS = {
    "report": ["-m", "galampi", "report"],
    "watch": ["-m", "galampi", "watch"],
    "open_run": ["-c", "import sys, galampi; galampi.open_run(sys.argv[1]).to_pandas()"],
}


@pytest.fixture
def run(tmp_path):
    return make_run(tmp_path / "run", num_updates=20)


def declare_rows(run, num_rows):
    with h5py.File(run / "rank-0001.h5", "r+") as file:
        # HDF5 reserves each chunk of such a column, which would take hours for billions of rows.
        file["updates/update"].resize(min(num_rows, 90_000_000), axis=0)
        file["updates/num_rows"][()] = num_rows


def declare_ranks(run, num_ranks):
    with h5py.File(run / "job.h5", "r+") as file:
        file.attrs["num_ranks"] = num_ranks


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    ("declare", "number", "line"),
    [
        (
            declare_rows,
            30_000_000_000,
            "rank-0001.h5: damaged: /updates declares 30,000,000,000 rows and holds at most",
        ),
        (declare_rows, 90_000_000, "rank-0001.h5: damaged: /updates declares 90,000,000 rows and holds at most"),
        (declare_ranks, 1_000_000_000, "num_ranks is 1000000000; must be 1 to 65,536"),
        (declare_ranks, -1, "num_ranks is -1; must be 1 to 65,536"),
    ],
)
def test_sizes_that_no_run_has_are_refused(run, command, declare, number, line) -> None:
    declare(run, number)
    ended = subprocess.run(
        [sys.executable, *COMMANDS[command], run],
        capture_output=True,
        text=True,
        check=False,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES)),
    )
    assert ended.returncode != 0
    assert line in ended.stderr.splitlines()[-1]
    assert command == "open_run" or ended.stderr.count("\n") == 1


def test_number_of_ranks_in_a_file_name_is_limited(run) -> None:
    (run / "job.h5").unlink()
    (run / "rank-0001.h5").rename(run / f"rank-{MAX_RANKS}.h5")
    with pytest.raises(Exception, match="num_ranks is 65537; must be 1 to 65,536"):
        open_run(run)
