"""Write and read one table of a results file."""

import math
from collections.abc import Mapping
from typing import Any

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.errors import ResultsError
from galampi.results import parameter_sketch
from galampi.results.parameter_sketch import Sketch
from galampi.results.schema import COMPONENT, EPISODES, NUM_ROWS, TERM_PREFIX, Column, TableSchema

_COPIED_NUMBERS = 1 << 20
"""Maximum number of values that are copied at once."""
_MAX_UNCHECKED_ROWS = 100_000
"""Number of rows up to which a table is read without a check that they were written."""


class TableWriter:
    """A table: its buffered rows, its datasets, its committed length."""

    def __init__(
        self, file: h5py.File, schema: TableSchema, sketch: Sketch | None = None, widths: Mapping[str, int] = {}
    ) -> None:
        """Create the group and its empty datasets. `widths` has the lengths of vectors other than a sketch."""
        self._name = schema.name
        self.rows: list[tuple[Any, ...]] = []
        self.num_rows = 0
        group = file.create_group(schema.name)
        group.attrs["description"] = schema.description
        self._num_rows = group.create_dataset(NUM_ROWS, data=np.int64(0))
        describe(self._num_rows, "1", "rows that are committed; rows beyond it were never finished: ignore them")
        if sketch is not None:
            group.attrs["num_parameters"] = sketch.num_parameters
            group.attrs["relative_error"] = sketch.relative_error
            group.attrs["hash"] = parameter_sketch.HASH
            component = group.create_dataset(COMPONENT.name, data=np.arange(sketch.size, dtype=COMPONENT.dtype))
            describe(component, COMPONENT.units, COMPONENT.description)
            component.make_scale(COMPONENT.name)
        self._datasets = []
        for column in schema:
            tail = (sketch.size if sketch else widths[column.name],) if column.per_component else ()
            dataset = group.create_dataset(
                column.name,
                shape=(0, *tail),
                maxshape=(None, *tail),
                chunks=(schema.chunk_rows, *tail),
                dtype=h5py.string_dtype() if column.dtype == "string" else column.dtype,
                # An unfinished write must not look like a value.
                fillvalue=None if column.is_text else column.missing,
            )
            describe(dataset, column.units, column.description)
            if column.name == schema.scale:
                dataset.make_scale(column.name)
            else:
                dataset.dims[0].attach_scale(group[schema.scale])
            if column.per_component and sketch:
                dataset.dims[1].attach_scale(group[COMPONENT.name])
            self._datasets.append(dataset)

    def append_numbered(self, *values: Any) -> None:
        """Buffer a row whose first column is its number, from 1."""
        self.rows.append((self.num_rows + len(self.rows) + 1, *values))

    def write_rows(self) -> None:
        """Append the buffered rows to the datasets, uncommitted."""
        start, stop = self.num_rows, self.num_rows + len(self.rows)
        for dataset, values in zip(self._datasets, zip(*self.rows, strict=True), strict=True):
            dataset.resize(stop, axis=0)
            dataset[start:stop] = values if dataset.dtype == object else np.array(values, dataset.dtype)
        self.num_rows = stop
        self.rows.clear()

    def commit(self) -> None:
        """Write the number of rows, after which readers see them."""
        self._num_rows[()] = self.num_rows

    def copy(self, old: h5py.File, num_rows: int | None) -> None:
        """Copy the first `num_rows` committed rows of another file, or all of them if None."""
        where = f"{old.filename}: {self._name}"
        if self._name not in old:
            raise ResultsError(f"{where} is missing; the job now asks for it")
        source = old[self._name]
        committed = int(source[NUM_ROWS][()])
        num_rows = committed if num_rows is None else num_rows
        if num_rows > committed:
            raise ResultsError(f"{where} has {committed} rows, the checkpoint counts {num_rows}")
        for dataset in self._datasets:
            # Rows of an older version without this column keep the fill value.
            dataset.resize(num_rows, axis=0)
            column = source.get(dataset.name.rsplit("/", 1)[1])
            if column is None:
                continue
            if column.shape[1:] != dataset.shape[1:]:
                raise ResultsError(
                    f"{where} has sketches of size {column.shape[1]}, the job now asks for {dataset.shape[1]}"
                )
            # Sketches of a long run take gigabytes, and all ranks of a node copy at once.
            step = max(1, _COPIED_NUMBERS // math.prod(column.shape[1:]))
            for start in range(0, num_rows, step):
                stop = min(start + step, num_rows)
                dataset[start:stop] = column[start:stop]
        self.num_rows = num_rows
        self.commit()


def own_numbers(file: h5py.File, table: str) -> list[str]:
    """Return the columns that the user's code has added to a table of `NUMBERS`, in alphabetical order."""
    if table != EPISODES.name:
        return [name for name in file[table] if str(name).startswith(TERM_PREFIX)]
    known = {column.name for column in EPISODES} | {NUM_ROWS}
    return [name for name in file[table] if name not in known]


def describe(dataset: h5py.Dataset, units: str, description: str) -> None:
    """Set the attributes that every dataset has."""
    dataset.attrs["units"] = units
    dataset.attrs["description"] = description


def read_column(group: h5py.Group, column: Column, rows: slice) -> NDArray[Any]:
    """Read some rows of a column; `Column.missing` if the file has no such column.

    Raise ValueError if it has another type, or fewer rows.
    """
    if column.name not in group:
        return missing_rows(column, rows.stop - rows.start)
    dataset = group[column.name]
    if not isinstance(dataset, h5py.Dataset) or dataset.ndim != 1 + column.per_component:
        raise ValueError(f"{dataset.name} is not a column")
    if len(dataset) < rows.stop:
        raise ValueError(f"{dataset.name} has {len(dataset)} of {rows.stop} rows")
    if column.is_text != bool(h5py.check_string_dtype(dataset.dtype)):
        raise ValueError(f"{dataset.name} holds {dataset.dtype}; must hold {column.dtype}")
    return np.asarray((dataset.asstr() if column.is_text else dataset)[rows])


def missing_rows(column: Column, shape: int | tuple[int, int]) -> NDArray[Any]:
    """Return the rows of a column that a file lacks."""
    return np.full(shape, column.missing, object if column.is_text else column.dtype)


def check_num_rows(scale: h5py.Dataset, num_rows: int) -> None:
    """Raise ValueError unless a table, whose first column is `scale`, has written as many rows as it declares.

    HDF5 stores no chunk that was never written, so a small file may declare more rows than fit in memory.
    """
    num_written = _MAX_UNCHECKED_ROWS
    if num_rows > num_written:
        num_written = scale.id.get_num_chunks() * scale.chunks[0] if scale.chunks else len(scale)
    if not 0 <= num_rows <= num_written:
        raise ValueError(f"{scale.parent.name} declares {num_rows:,} rows and holds at most {num_written:,}")
