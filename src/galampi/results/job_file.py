"""Write `job.h5`, the file that describes a run; rank 0 does, and any rank that fails."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import h5py

from galampi.results.atomic_files import make_folder, open_run_file, replace_file
from galampi.results.schema import JOB_FILE_NAME, JOB_FORMAT, rank_file_name

Attribute = str | int | float | Sequence[str] | Sequence[int]
"""Type of a root attribute."""


class JobFile:
    """`job.h5`, the file that describes a run and links to its rank files.

    It is never kept open: each change writes a new file that replaces the old one.
    """

    @staticmethod
    def create(out: Path, attributes: Mapping[str, Attribute], num_ranks: int) -> None:
        """Write `job.h5` with status `running`, over an existing one, and links to the files of `num_ranks` ranks."""
        make_folder(out)
        _write(out / JOB_FILE_NAME, {"status": "running", **attributes, "num_ranks": num_ranks})

    @staticmethod
    def set_status(out: Path, status: str, **attributes: Attribute) -> None:
        """Set the status to `running`, `finished`, `stopped`, `partial` or `failed`, and add or replace attributes.

        `partial` and `stopped` do not replace `failed`. After an error in one rank, a launcher may end the others by
        SIGTERM, as Slurm 26.05 does. They save then, and a batch file would requeue a job that fails again.

        Raises:
            ResultsError: `job.h5` is missing or damaged.
        """
        # A rank that was killed in `fail` leaves its file.
        for left in out.glob(".failed-*.h5*"):
            left.unlink(missing_ok=True)
        _change(out, out / JOB_FILE_NAME, {**attributes, "status": status})

    @staticmethod
    def fail(out: Path, rank: int) -> None:
        """Set the status `failed`; any number of ranks may do so at once.

        Raises:
            ResultsError: `job.h5` is missing or damaged.
            OSError: The folder cannot be written.
        """
        _change(out, out / f".failed-{rank:04d}.h5", {"status": "failed"})


def _change(out: Path, new: Path, changes: Mapping[str, Attribute]) -> None:
    """Replace `job.h5` by a copy with other attributes, written at `new`."""
    path = out / JOB_FILE_NAME
    with open_run_file(path, JOB_FORMAT) as file:
        old = dict(file.attrs)
    if old.get("status") == "failed" and changes["status"] in ("partial", "stopped"):
        return
    try:
        _write(new, {**old, **changes})
        new.replace(path)
    except OSError:
        # A full disk has no space for a new file, but the status can be written over the old one.
        with h5py.File(path, "r+", locking=False) as file:
            file.attrs.modify("status", changes["status"])


def _write(path: Path, attributes: Mapping[str, Attribute]) -> None:
    with replace_file(path, JOB_FORMAT) as file:
        file.attrs.update(attributes)
        ranks = file.create_group("ranks")
        for rank in range(int(str(attributes["num_ranks"]))):
            ranks[f"{rank:04d}"] = h5py.ExternalLink(rank_file_name(rank), "/")
