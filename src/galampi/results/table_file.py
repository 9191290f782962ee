"""A file of tables that grow while others read them, and that keep their rows if the node loses power.

HDF5 rewrites its metadata in place whenever a dataset grows, and one torn write there can cost a whole file. So HDF5
only lays out a new file, with space for more rows, and the file appears once it is on the disk. A flush writes rows
into that space, and waits for the disk. Then it commits them: it overwrites the length of each column, and `num_rows`.
It changes nothing else. When the space runs out, a larger copy replaces the file.

Because of the reserved space, `ls` shows up to four times the disk space of a growing file. On NFS, other machines may
see new rows late.
"""

import math
import os
import struct
import tempfile
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.errors import ResultsError
from galampi.results.atomic_files import create_hdf5, is_same_file, open_for_reading, replacing, translate_write_errors
from galampi.results.file_view import make_appendix
from galampi.results.parameter_sketch import Sketch
from galampi.results.rows_after_power_loss import checksums
from galampi.results.schema import CHECKSUMS, NUM_ROWS, TableSchema
from galampi.results.table import (
    append_rows,
    create_rows,
    create_table,
    describe,
    missing_rows,
    read_column,
    rows_per_piece,
)

_NUM_STRIPES = 8
"""Number of steps in which all columns get their space, so that a file that is cut short keeps its first rows."""
_GROWTH = 4
"""Factor between the rows that a new file has space for and those that it holds. Unwritten space takes no disk."""
_MAX_CHUNK_BYTES = 1 << 30
_MIN_SPACE_BYTES = 256 << 10
"""Several times the size of a file without rows."""
_DATASPACE, _CONTINUATION = 0x01, 0x10
"""Types of the messages in an object header."""


class GrowingTable:
    """A table with its buffered rows. Text of variable length has no fixed place, so it is written only to new files.

    Attributes:
        schema: Columns of the table. A change takes effect in the next file.
        rows: Buffered rows.
        num_rows: Number of written rows.
        capacities: For each column of a growing file, the place of its length, and the rows that it has space for.
    """

    def __init__(self, schema: TableSchema, sketch: Sketch | None = None, widths: Mapping[str, int] = {}) -> None:
        """Create an empty table. `widths` has the lengths of vectors other than a sketch."""
        self.schema, self._sketch, self._widths = schema, sketch, widths
        self.rows: list[tuple[Any, ...]] = []
        self.num_rows = self._capacity = 0
        self.capacities: list[tuple[int, int]] = []
        self._is_fixed = any(column.dtype == "string" for column in schema)

    def append_numbered(self, *values: Any) -> None:
        """Buffer a row whose first column is its number, from 1."""
        self.rows.append((self.num_rows + len(self.rows) + 1, *values))

    @property
    def has_space(self) -> bool:
        """Whether the buffered rows fit into the file."""
        return self.num_rows + len(self.rows) <= self._capacity

    def create(self, file: h5py.File, old: h5py.File | None, *, is_final: bool, has_checksums: bool) -> None:
        """Create the datasets in a new file. Call `reserve` for each stripe, close the file, and call `fill`."""
        schema, self._capacity = self.schema, self.num_rows + len(self.rows)
        if self._is_fixed:
            datasets, rows = create_table(file, schema), self.rows
            if old is not None and self.num_rows:
                stored = (read_column(old[schema.name], column, slice(0, self.num_rows)) for column in schema)
                rows = [*zip(*stored, strict=True), *rows]
            if rows:
                append_rows(datasets, rows)
            return
        if not is_final:
            self._capacity = _GROWTH * max(self._capacity, schema.chunk_rows)
        width = self._sketch.size if self._sketch else max(self._widths.values(), default=1)
        chunk_rows = min(math.ceil(self._capacity / _NUM_STRIPES), _MAX_CHUNK_BYTES // (8 * width))
        self._chunk_rows = max(chunk_rows, schema.chunk_rows)
        chunked = replace(schema, chunk_rows=self._chunk_rows)
        self._datasets = create_table(file, chunked, self._sketch, self._widths, is_raw=True)
        self._tails, self._has_checksums = [dataset.shape[1:] for dataset in self._datasets], has_checksums
        self._headers = [h5py.h5o.get_info(dataset.id).addr for dataset in self._datasets if not is_final]
        if has_checksums:
            name = f"/{CHECKSUMS}/{schema.name}"
            self._datasets.append(create_rows(file, name, "uint32", (self._chunk_rows,), is_raw=True))
            describe(self._datasets[-1], "1", "CRC-32 of each row: its values, in the order of the columns' names")
        self._offsets: list[list[int]] = [[] for _ in self._datasets]
        self._counter_offset = file[schema.name][NUM_ROWS].id.get_offset()

    def reserve(self, stripe: int) -> None:
        """Reserve the next chunks of each column. The first column comes last, so that it shows a missing end."""
        if self._is_fixed:
            return
        num_chunks = math.ceil(self._capacity / self._chunk_rows * (stripe + 1) / _NUM_STRIPES)
        for dataset, offsets in zip(self._datasets[::-1], self._offsets[::-1], strict=True):
            if new := range(len(offsets), num_chunks):
                dataset.id.set_extent((min(num_chunks * self._chunk_rows, self._capacity), *dataset.shape[1:]))
                offsets += [dataset.id.get_chunk_info(chunk).byte_offset for chunk in new]

    def fill(self, descriptor: int, old: h5py.File | None) -> None:
        """Write the first `num_rows` rows of the old file and the buffered rows to the new one, and commit them."""
        if self._is_fixed:
            self.num_rows, self.rows = self._capacity, []
            return
        self.capacities = [(_find_length(descriptor, header), self._capacity) for header in self._headers]
        if old is not None and self.num_rows:
            self._copy(descriptor, old[self.schema.name])
        if self.rows:
            self.write_rows(descriptor)
        self.commit(descriptor)

    def write_rows(self, descriptor: int) -> None:
        """Write the buffered rows, uncommitted."""
        columns = zip(self.schema, zip(*self.rows, strict=True), strict=True)
        self._write(descriptor, self.num_rows, [np.array(values, column.dtype) for column, values in columns])
        self.num_rows += len(self.rows)
        self.rows.clear()

    def commit(self, descriptor: int) -> None:
        """Write the number of rows as the length of each column, and then as `num_rows`."""
        for place in (*(place for place, _ in self.capacities), self._counter_offset):
            _write_at(descriptor, self.num_rows.to_bytes(8, "little"), place)

    def _copy(self, descriptor: int, group: h5py.Group) -> None:
        """Copy rows a piece at a time: those of a long run take gigabytes, and all ranks of a node copy at once."""
        sources, step = [group.get(column.dataset) for column in self.schema], rows_per_piece(group)
        for start in range(0, self.num_rows, step):
            stop = min(start + step, self.num_rows)
            # An older version did not write every column.
            columns = [
                np.asarray(missing_rows(column, stop - start) if source is None else source[start:stop], column.dtype)
                for column, source in zip(self.schema, sources, strict=True)
            ]
            self._write(descriptor, start, columns)

    def _write(self, descriptor: int, start: int, columns: Sequence[NDArray[Any]]) -> None:
        for column, values, tail in zip(self.schema, columns, self._tails, strict=True):
            if values.shape[1:] != tail:
                raise ResultsError(f"rows of {column.name} have the shape {values.shape[1:]}; must have {tail}")
        if self._has_checksums:
            by_name = {each.dataset: values for each, values in zip(self.schema, columns, strict=True)}
            columns = [*columns, checksums(by_name)]
        for values, offsets in zip(columns, self._offsets, strict=True):
            done = 0
            while done < len(values):
                chunk, row = divmod(start + done, self._chunk_rows)
                part = values[done : done + self._chunk_rows - row]
                _write_at(descriptor, part.tobytes(), offsets[chunk] + row * values[:1].nbytes)
                done += len(part)


def _find_length(descriptor: int, header: int) -> int:
    """Return the place of a dataset's length; see the HDF5 File Format Specification, object header version 1."""
    version, size = struct.unpack("<B7xI", os.pread(descriptor, 12, header))
    blocks = [(header + 16, size)] if version == 1 else []
    for start, size in blocks:
        place = start
        while place < start + size:
            kind, length, *contents = struct.unpack("<HH4xQQ", os.pread(descriptor, 24, place).ljust(24))
            if kind == _DATASPACE:
                return int(place + 16)
            if kind == _CONTINUATION:
                blocks.append((contents[0], contents[1]))
            place += 8 + length
    raise ResultsError(f"HDF5 {h5py.version.hdf5_version} lays out datasets in a way that galampi cannot write")


def _write_at(descriptor: int, contents: bytes, offset: int) -> None:
    """Write all bytes at a place of a file."""
    done = 0
    while done < len(contents):  # The last write before a full disk is short.
        done += os.pwrite(descriptor, contents[done:], offset + done)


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
                for stripe in range(_NUM_STRIPES):
                    for table in tables:
                        table.reserve(stripe)
            self._descriptor = os.open(partial, os.O_RDWR)
            self._finalizer = weakref.finalize(self, os.close, self._descriptor)
            for table in tables:
                table.fill(self._descriptor, old)
            if not is_final:
                appendix = make_appendix(each for table in tables for each in table.capacities)
                _write_at(self._descriptor, appendix, os.fstat(self._descriptor).st_size)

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
