"""A file of tables that grow while others read them, and that keep their rows if the node loses power.

HDF5 rewrites its metadata in place whenever a dataset grows, and one torn write there can cost a whole file. So HDF5
only lays out a new file, with space for more rows, and the file appears once it is on the disk. A flush writes rows
into that space, and waits for the disk. Then it commits them: it overwrites the length of each column, and `num_rows`.
It changes nothing else. When the space runs out, a larger copy replaces the file.

Because of the reserved space, `ls` shows up to four times the disk space of a growing file. On NFS, other machines may
see new rows late.
"""

import os
import tempfile
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

import h5py

from galampi.errors import ResultsError
from galampi.results.atomic_files import create_hdf5, is_same_file, open_for_reading, replacing, translate_write_errors
from galampi.results.file_view import make_appendix
from galampi.results.growing_table import NUM_STRIPES, GrowingTable, write_at

_MIN_SPACE_BYTES = 256 << 10
"""Several times the size of a file without rows."""


class TableFile:
    """Base of the writers of such files. A subclass fills `_tables`, and then calls `_replace`."""

    _keeps_checksums = False
    """Whether the closed file still has the checksums of its rows."""

    def __init__(self, path: Path, file_format: str, attributes: Mapping[str, object]) -> None:
        self.path, self._format, self._attributes = path, file_format, dict(attributes)
        self._tables: dict[str, GrowingTable] = {}
        self._descriptor = -1

    def flush(self) -> None:
        """Write and commit the buffered rows, so that readers see them and no kill or power loss can lose them. Local.

        Raises:
            OSError: The disk is full or broken; the file is then closed, and rows committed before stay readable.
        """
        changed = [table for table in self._tables.values() if table.rows]
        try:
            if not all(table.has_space for table in changed):
                self._copy()
                return
            with translate_write_errors(self.path):
                for table in changed:
                    table.write_rows(self._descriptor)
                if changed:
                    self.sync()  # A disk or a network file system may otherwise store the commit before its rows.
                for table in changed:
                    table.commit(self._descriptor)
        except OSError:
            self._close_descriptor()
            raise

    def sync(self) -> None:
        """Wait until all writes are on the disk."""
        with translate_write_errors(self.path):
            os.fsync(self._descriptor)

    @property
    def is_in_place(self) -> bool:
        """Whether `path` is still this file: it may have been renamed, removed or replaced."""
        return is_same_file(self.path, os.fstat(self._descriptor))

    def close(self) -> None:
        """Flush, and replace the file by a copy without spare rows. A second call does nothing."""
        if self._descriptor >= 0:
            self.flush()
            # The file is valid as it is, also if the disk has no space for a copy.
            with suppress(OSError, ResultsError):
                self._copy(is_final=True)
            self._close_descriptor()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _copy(self, *, is_final: bool = False) -> None:
        """Replace the file by one that also has the buffered rows."""
        if not self.is_in_place:
            raise ResultsError(f"{self.path}: was renamed or removed during training; the run cannot continue")
        with open_for_reading(self.path, self._format) as old:
            self._replace(old, is_final=is_final)

    def _replace(self, old: h5py.File | None = None, *, is_final: bool = False) -> None:
        """Put a new file at `path`. Each table has its first `num_rows` rows from `old`, and then its buffered ones."""
        tables = self._tables.values()
        self._close_descriptor()  # From here on, the tables know only the places in the new file.
        with translate_write_errors(self.path), replacing(self.path) as partial:
            with _create_on_disk(partial, self._format, is_growing=not is_final) as file:
                file.attrs.update({**self._attributes, **file.attrs})
                for table in tables:
                    table.create(file, old, is_final=is_final, has_checksums=self._keeps_checksums or not is_final)
                file.flush()  # HDF5 places some metadata only now, and it belongs before the rows.
                for stripe in range(NUM_STRIPES):
                    for table in tables:
                        table.reserve(stripe)
            self._descriptor = os.open(partial, os.O_RDWR)
            self._finalizer = weakref.finalize(self, os.close, self._descriptor)
            for table in tables:
                table.fill(self._descriptor, old)
            if not is_final:
                appendix = make_appendix(each for table in tables for each in table.capacities)
                write_at(self._descriptor, appendix, os.fstat(self._descriptor).st_size)

    def _close_descriptor(self) -> None:
        if self._descriptor >= 0:
            self._descriptor = -1
            self._finalizer()


@contextmanager
def _create_on_disk(path: Path, file_format: str, *, is_growing: bool) -> Iterator[h5py.File]:
    """Create an HDF5 file and close it, without the crashes of HDF5 on a full disk."""
    # HDF5 ends the process if the disk is full when it first writes a new file.
    with path.open("wb") as stream:
        if hasattr(os, "posix_fallocate"):  # macOS lacks it.
            os.posix_fallocate(stream.fileno(), 0, _MIN_SPACE_BYTES)
        stream.truncate(0)
    file = create_hdf5(path, file_format, is_growing=is_growing)
    try:
        yield file
        file.flush()
    except BaseException:
        # It also crashes if it cannot write when it closes the file, so its remaining writes go to a file in memory.
        with tempfile.TemporaryFile(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None) as memory:
            memory.truncate(os.fstat(file.id.get_vfd_handle()).st_size)
            os.dup2(memory.fileno(), file.id.get_vfd_handle(), inheritable=False)
        with suppress(OSError, RuntimeError):
            file.close()
        raise
    file.close()
