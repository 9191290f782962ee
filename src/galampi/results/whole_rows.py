"""Finds the rows of a table that reached the disk whole. After a power loss, its `num_rows` may count others too.

A file that is being written has a checksum for each row. Those of galampi 1.2.0 and before have none; see
`plausible_rows`.

A checksum, in /checksums/TABLE, is the CRC-32 of a row's values in the order of the columns' names. A rank's table is
read up to its first torn row. In a file of transitions every whole row counts, and an episode with a gap counts as
truncated.
"""

import logging
import zlib
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Any

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.results.atomic_files import CutShortFile, suppress_damage
from galampi.results.plausible_rows import are_numbered, judge_rows
from galampi.results.schema import CHECKSUMS, NUM_ROWS, TableSchema
from galampi.results.table import check_num_rows, open_columns, rows_per_piece

log = logging.getLogger(__name__)


def checksums(columns: Mapping[str, NDArray[Any]]) -> NDArray[np.uint32]:
    """Return the CRC-32 of each row, [N]."""
    rows = np.hstack([values.reshape(len(values), -1).view(np.uint8) for _, values in sorted(columns.items())])
    return np.fromiter(map(zlib.crc32, rows), np.uint32, len(rows))


def may_be_torn(file: h5py.File) -> bool:
    """Return whether a file was left open, or is shorter than HDF5 expects; see `open_for_reading`."""
    return bool(CHECKSUMS in file or file.swmr_mode or isinstance(file, CutShortFile))


def count_whole_rows(path: Path, file: h5py.File, schema: TableSchema) -> int:
    """Return the number of rows before the first torn one, and warn if the table counts more."""
    group = file[schema.name]
    num_counted = int(group[NUM_ROWS][()])
    if (stored := file.get(f"{CHECKSUMS}/{schema.name}")) is not None:
        # The counter may be torn too, so the rows after it are checked as well.
        num_whole = max(min(num_counted, len(stored)) - schema.num_checked_rows, 0)
        for is_whole in _check_pieces(group, stored, num_counted, num_whole, 2 * schema.num_checked_rows):
            num_whole += _count_leading(is_whole)
            if not is_whole.all():
                break
    elif may_be_torn(file) and CHECKSUMS not in file:
        num_whole = _count_leading(judge_rows(path, group, schema, may_be_torn=True))
    else:
        scale = group[schema.scale]
        check_num_rows(scale, num_counted)
        first = max(min(num_counted, len(scale)) - schema.num_checked_rows, 0)
        num_whole = first + _count_leading(are_numbered(schema, scale[first:num_counted])) if num_counted else 0
    warn_of_dropped_rows(path, schema.name, num_counted - num_whole, num_whole)
    return num_whole


def find_whole_rows(path: Path, file: h5py.File, schema: TableSchema, first: int = 0) -> NDArray[np.int64]:
    """Check each row from the index `first` on, and return the indices of the whole ones. Warn if more are counted."""
    group = file[schema.name]
    num_counted = int(group[NUM_ROWS][()])
    if (stored := file.get(f"{CHECKSUMS}/{schema.name}")) is None:
        is_whole = judge_rows(path, group, schema, may_be_torn=may_be_torn(file))[first:]
    else:
        pieces = _check_pieces(group, stored, num_counted, first, rows_per_piece(group))
        is_whole = np.concatenate([np.zeros(0, np.bool_), *pieces])
        # Beyond the counter, a gap may be a write in progress.
        later = is_whole[max(num_counted - first, 0) :]
        later[_count_leading(later) :] = False
    if not first:
        warn_of_dropped_rows(path, schema.name, num_counted - int(is_whole.sum()), int(is_whole.sum()))
    return first + np.flatnonzero(is_whole)


def warn_of_dropped_rows(path: Path, table: str, num_dropped: int, num_kept: int) -> None:
    """Warn if rows were dropped."""
    if num_dropped > 0:
        rows = f"{num_dropped:,} row{'s' * (num_dropped > 1)}"
        warn_once(path, f"dropped {rows} of /{table} that did not reach the disk whole, and kept {num_kept:,}")


def warn_once(path: Path, text: str) -> None:
    """Log a warning about a file, unless this process has logged it since the file last changed."""
    _warn(f"{path.absolute()}: {text}", path.stat().st_mtime_ns)


@lru_cache(maxsize=4096)
def _warn(line: str, version: int) -> None:
    log.warning("%s", line)


def _read(column: h5py.h5d.DatasetID, start: int, num_rows: int) -> NDArray[Any]:
    space = column.get_space()
    values = np.empty((num_rows, *space.shape[1:]), column.dtype)
    space.select_hyperslab((start, 0)[: values.ndim], values.shape)
    column.read(h5py.h5s.create_simple(values.shape), space, values)
    return values


def _check_pieces(
    group: h5py.Group, stored: h5py.Dataset, num_counted: int, first: int, step: int
) -> Iterator[NDArray[np.bool_]]:
    """Yield for the rows from `first` on whether they match their checksums, up to `step` at a time."""
    # A piece stays within one chunk, so that a chunk that cannot be read costs no other rows.
    chunk_rows = stored.chunks[0] if stored.chunks else step
    starts = np.union1d(np.arange(first, len(stored), step), np.arange(0, len(stored), chunk_rows)).tolist()
    for start, stop in pairwise([*(each for each in starts if each >= first), len(stored)]):
        is_whole = np.zeros(stop - start, np.bool_)
        with suppress_damage():
            # Spare rows are zeros. A checksum may be 0 by chance, so the counted rows are checked in any case.
            expected = _read(stored.id, start, len(is_whole))
            num_sure = int(np.clip(num_counted - start, 0, len(expected)))
            if num_rows := int(np.flatnonzero(expected).max(initial=num_sure - 1)) + 1:
                datasets = open_columns(group)
                # In a copy that another program has made, the columns end with the committed rows.
                num_rows = min(num_rows, *(each.shape[0] - start for each in datasets.values()))
                columns = {name: _read(each, start, num_rows) for name, each in datasets.items()}
                is_whole[:num_rows] = checksums(columns) == expected[:num_rows]
        yield is_whole


def _count_leading(is_whole: NDArray[np.bool_]) -> int:
    return int(np.append(is_whole, False).argmin())
