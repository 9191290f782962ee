"""A file of tables that grow while others read them (HDF5's single-writer-multiple-reader mode).

Rows are buffered in memory. `TableFile.flush` writes the rows first and their number last; readers ignore rows beyond
that number, so a process that is killed in between leaves no torn row.
"""

import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Self

from galampi.results.atomic_files import create_hdf5, replacing, translate_write_errors
from galampi.results.table import TableWriter

_MIN_SPACE_BYTES = 256 << 10
"""Several times the size of a file without rows."""


class TableFile:
    """Base of the writers of such files. Until all its tables exist, a file is named `NAME.part`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._tables: dict[str, TableWriter] = {}
        self._has_failed = False

    def flush(self) -> None:
        """Write and commit the buffered rows, so that readers see them and `kill -9` cannot lose them.

        Local. The rows reach the operating system, not necessarily the disk; `sync` waits for that.

        Raises:
            OSError: The disk is full or broken; the file is then closed, and rows committed before stay readable.
        """
        changed = [table for table in self._tables.values() if table.rows]
        if not changed:
            return
        with translate_write_errors(self.path), self._closed_on_error():
            for table in changed:
                table.write_rows()
            self._file.flush()
            for table in changed:
                table.commit()
            self._file.flush()

    def sync(self) -> None:
        """Wait until the flushed rows are on the disk."""
        with translate_write_errors(self.path):
            os.fsync(self._file.id.get_vfd_handle())

    def close(self) -> None:
        """Flush and close the file. A second call does nothing."""
        if self._file:
            self.flush()
            with translate_write_errors(self.path):
                self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    @contextmanager
    def _create(self, file_format: str, attributes: Mapping[str, object]) -> Iterator[None]:
        """Create a file, to which the body adds `_tables`, and then put it in place of the one at `path`."""
        with translate_write_errors(self.path), replacing(self.path) as partial:
            # HDF5 ends the process if the disk is full when it first writes a new file.
            with partial.open("wb") as file:
                if hasattr(os, "posix_fallocate"):  # macOS lacks it.
                    os.posix_fallocate(file.fileno(), 0, _MIN_SPACE_BYTES)
                file.truncate(0)
            self._file = create_hdf5(partial, file_format)
            with self._closed_on_error():
                self._file.attrs.update({**attributes, **self._file.attrs})
                yield
                self._file.swmr_mode = True
                os.fsync(self._file.id.get_vfd_handle())

    @contextmanager
    def _closed_on_error(self) -> Iterator[None]:
        """Close the file without writing if the body raises. On a full disk, HDF5 would crash when it closes it."""
        try:
            yield
        except BaseException:
            if not self._has_failed:  # A second attempt to close it crashes too.
                self._has_failed = True
                # Redirect HDF5's remaining writes to a file in memory.
                with _open_memory_file() as memory:
                    memory.truncate(os.fstat(self._file.id.get_vfd_handle()).st_size)
                    os.dup2(memory.fileno(), self._file.id.get_vfd_handle(), inheritable=False)
                with suppress(OSError, RuntimeError):
                    self._file.close()
            raise


def _open_memory_file() -> IO[bytes]:
    """Open a new file without a name, in memory if possible."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("galampi"), "r+b")
    # Pythons that were built for an old glibc, as those of conda, lack memfd_create.
    return tempfile.TemporaryFile(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None)
