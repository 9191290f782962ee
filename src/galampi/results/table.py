"""Write and read one table of a results file."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.results.parameter_sketch import HASH, Sketch, relative_error
from galampi.results.schema import (
    COMPONENT,
    EPISODES,
    HELD_OUT_PREFIX,
    METHOD_PREFIX,
    NUM_ROWS,
    SKETCH,
    TASK_PREFIX,
    TERM_PREFIX,
    Column,
    TableSchema,
    column_name,
    episodes_schema,
)

_PIECE_BYTES = 4 << 20
_MAX_UNCHECKED_ROWS = 100_000
"""Number of rows up to which a table is read without a check that they were written."""


def create_table(
    file: h5py.File,
    schema: TableSchema,
    sketch: Sketch | None = None,
    widths: Mapping[str, int] = {},
    *,
    is_raw: bool = False,
) -> list[h5py.Dataset]:
    """Create a table without rows, and return its columns. `widths` has the lengths of vectors other than a sketch."""
    group = file.create_group(schema.name)
    group.attrs["description"] = schema.description
    num_rows = group.create_dataset(NUM_ROWS, data=np.int64(0))
    describe(num_rows, "1", "rows that are committed; rows beyond it were never finished: ignore them")
    if sketch is not None:
        group.attrs.update(num_parameters=sketch.num_parameters, relative_error=relative_error(sketch.size), hash=HASH)
    datasets = []
    for column in schema:
        tail = (sketch.size if sketch else widths[column.name],) if column.per_component else ()
        dtype = h5py.string_dtype() if column.dtype == "string" else column.dtype
        fill, chunks = None if column.is_text else column.missing, (schema.chunk_rows, *tail)
        dataset = create_rows(file, f"{schema.name}/{column.dataset}", dtype, chunks, fill, is_raw=is_raw)
        describe(dataset, column.units, column.description)
        if column.name == schema.scale:
            dataset.make_scale(column.name)
        else:
            dataset.dims[0].attach_scale(group[schema.scale])
        if column.per_component:
            # An observation and the next one share their scale.
            name = COMPONENT.name if sketch else f"/{column.name.removeprefix('next_')}_{COMPONENT.name}"
            dataset.dims[1].attach_scale(_require_components(group, name, *tail))
        datasets.append(dataset)
    return datasets


def create_rows(
    file: h5py.File, name: str, dtype: Any, chunks: tuple[int, ...], fill: object = None, *, is_raw: bool
) -> h5py.Dataset:
    """Create a dataset without rows. If `is_raw`, it gets its space as it grows, and HDF5 writes nothing there."""
    properties = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    if is_raw:
        properties.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
    return file.create_dataset(
        name,
        shape=(0, *chunks[1:]),
        maxshape=(None, *chunks[1:]),
        chunks=chunks,
        dtype=dtype,
        fillvalue=fill,
        fill_time="never" if is_raw else None,
        dcpl=properties,
        track_order=False,  # It needs a newer object header, and a user's script may have set it for all of h5py.
    )


def append_rows(datasets: Sequence[h5py.Dataset], rows: Sequence[tuple[Any, ...]]) -> None:
    """Write one or more rows through HDF5 to the columns of a table, and commit them."""
    start = len(datasets[0])
    for dataset, values in zip(datasets, zip(*rows, strict=True), strict=True):
        dataset.resize(start + len(rows), axis=0)
        dataset[start:] = values if dataset.dtype == object else np.array(values, dataset.dtype)
    datasets[0].parent[NUM_ROWS][()] = start + len(rows)


def _require_components(group: h5py.Group, name: str, size: int) -> h5py.Dataset:
    """Return the dimension scale of the components of a vector; create it if it is missing."""
    if name not in group:
        group[name] = np.arange(size, dtype=COMPONENT.dtype)
        describe(group[name], COMPONENT.units, COMPONENT.description)
        group[name].make_scale(name.removeprefix("/"))
    return group[name]


def own_numbers(file: h5py.File, table: str) -> list[str]:
    """Return the columns that the user's job has added to a table of `NUMBERS`, in alphabetical order."""
    if table != EPISODES.name:
        prefixes = TERM_PREFIX, METHOD_PREFIX, TASK_PREFIX, HELD_OUT_PREFIX
        return [column_name(name) for name in file[table] if str(name).startswith(prefixes)]
    known = {column.name for column in episodes_schema(file.attrs)} | {NUM_ROWS}
    return [column_name(name) for name in file[table] if name not in known]


def open_columns(group: h5py.Group) -> dict[str, h5py.h5d.DatasetID]:
    """Open the columns by the low-level interface, which is several times faster."""
    others = (NUM_ROWS, COMPONENT.name) if group.name == f"/{SKETCH.name}" else (NUM_ROWS,)
    return {name: h5py.h5d.open(group.id, name.encode()) for name in group if name not in others}


def rows_per_piece(group: h5py.Group) -> int:
    """Return the number of rows of a table that take a few megabytes."""
    row_bytes = sum(each.dtype.itemsize * math.prod(each.shape[1:]) for each in open_columns(group).values())
    return max(1, int(_PIECE_BYTES // row_bytes))


def describe(dataset: h5py.Dataset, units: str, description: str) -> None:
    """Set the attributes that every dataset has."""
    dataset.attrs["units"] = units
    dataset.attrs["description"] = description


def read_column(group: h5py.Group, column: Column, rows: slice) -> NDArray[Any]:
    """Read some rows of a column; `Column.missing` if the file has no such column.

    Raise ValueError if it has another type, or fewer rows.
    """
    if column.dataset not in group:
        return missing_rows(column, rows.stop - rows.start)
    dataset = group[column.dataset]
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

    HDF5 stores no chunk that was never written, so a small file may declare more rows than fit in memory. A chunk
    that is only reserved takes no disk either, and reads as zeros.
    """
    num_written = _MAX_UNCHECKED_ROWS
    if num_rows > num_written:
        num_written = scale.id.get_num_chunks() * scale.chunks[0] if scale.chunks else len(scale)
        if num_rows <= min(num_written, len(scale)) and scale[num_rows // 2] <= 0:
            num_written = num_rows // 2
    if not 0 <= num_rows <= num_written:
        raise ValueError(f"{scale.parent.name} declares {num_rows:,} rows and holds at most {num_written:,}")
