"""One table of a `TableFile`: reserves space for its rows, and writes them there without HDF5."""

import math
import os
import struct
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.errors import ResultsError
from galampi.results.parameter_sketch import Sketch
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
from galampi.results.whole_rows import checksums

NUM_STRIPES = 8
"""Number of steps in which all columns get their space, so that a file that is cut short keeps its first rows."""
_GROWTH = 4
"""Factor between the rows that a new file has space for and those that it holds. Unwritten space takes no disk."""
_MAX_CHUNK_BYTES = 1 << 30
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
        chunk_rows = min(math.ceil(self._capacity / NUM_STRIPES), _MAX_CHUNK_BYTES // (8 * width))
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
        num_chunks = math.ceil(self._capacity / self._chunk_rows * (stripe + 1) / NUM_STRIPES)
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
            write_at(descriptor, self.num_rows.to_bytes(8, "little"), place)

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
                write_at(descriptor, part.tobytes(), offsets[chunk] + row * values[:1].nbytes)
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


def write_at(descriptor: int, contents: bytes, offset: int) -> None:
    """Write all bytes at a place of a file."""
    done = 0
    while done < len(contents):  # The last write before a full disk is short.
        done += os.pwrite(descriptor, contents[done:], offset + done)
