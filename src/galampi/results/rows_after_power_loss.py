"""Finds the rows of a table that reached the disk whole. After a power loss, its `num_rows` may count others too.

A file that is being written has a checksum for each row. Those of galampi 1.2.0 and before have none, so their
rows are judged by their values, and by how HDF5 has stored them.

A checksum, in /checksums/TABLE, is the CRC-32 of a row's values in the order of the columns' names. A rank's table is
read up to its first torn row. In a file of transitions every whole row counts, and an episode with a gap counts as
truncated.
"""

import logging
import zlib
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from functools import lru_cache, partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.results.atomic_files import CutShortFile, suppress_damage
from galampi.results.schema import CHECKSUMS, EVALUATIONS, NUM_ROWS, SKETCH, TRANSITIONS, TableSchema
from galampi.results.table import check_num_rows, open_columns, rows_per_piece

log = logging.getLogger(__name__)

_ALWAYS_KNOWN = ("update", "env_steps", "time_s", "return", "length")
"""Columns of a rank's file that no whole row lacks."""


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
        num_whole = _count_leading(_judge_rows(path, group, schema, is_suspect=True))
    else:
        scale = group[schema.scale]
        check_num_rows(scale, num_counted)
        first = max(min(num_counted, len(scale)) - schema.num_checked_rows, 0)
        num_whole = first + _count_leading(_are_numbered(schema, scale[first:num_counted])) if num_counted else 0
    warn_of_dropped_rows(path, schema.name, num_counted - num_whole, num_whole)
    return num_whole


def find_whole_rows(path: Path, file: h5py.File, schema: TableSchema, first: int = 0) -> NDArray[np.int64]:
    """Check each row from the index `first` on, and return the indices of the whole ones. Warn if more are counted."""
    group = file[schema.name]
    num_counted = int(group[NUM_ROWS][()])
    if (stored := file.get(f"{CHECKSUMS}/{schema.name}")) is None:
        is_whole = _judge_rows(path, group, schema, is_suspect=may_be_torn(file))[first:]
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


def _are_numbered(schema: TableSchema, numbers: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Return whether values of a first column were written. A sketch or an evaluation may precede all updates."""
    may_be_zero = (np.arange(len(numbers)) == 0) & (schema in (SKETCH, EVALUATIONS))
    return np.asarray(numbers >= np.where(may_be_zero, 0, 1))


def _judge_rows(path: Path, group: h5py.Group, schema: TableSchema, *, is_suspect: bool) -> NDArray[np.bool_]:
    """Return for the rows of a table without checksums whether they look whole; those at a torn end are left out.

    Only a file that `is_suspect` is judged by its chunks. Another program may have repacked a closed one.
    """
    with suppress_damage():
        datasets = {name: h5py.Dataset(each) for name, each in open_columns(group).items()}
        num_rows = min(map(len, datasets.values()))
        if is_suspect:
            unfilled = _find_unfilled_chunk(datasets[schema.scale], max(map(len, datasets.values())))
            num_rows = min(_count_stored(each, path.stat().st_size, unfilled) for each in datasets.values())
        num_rows = min(num_rows, max(int(group[NUM_ROWS][()]), 0) or num_rows)
        is_whole, step = np.ones(num_rows, np.bool_), rows_per_piece(group)
        known = [
            each for each in schema if each.name in datasets and (schema is TRANSITIONS or each.name in _ALWAYS_KNOWN)
        ]
        for start in range(0, num_rows, step):
            rows = slice(start, min(start + step, num_rows))
            has_failed = datasets["failed"][rows] == 1 if schema is TRANSITIONS else False
            is_whole[rows] = _are_numbered(schema, datasets[schema.scale][rows])
            for column in known:
                values = datasets[column.name][rows].reshape(rows.stop - start, -1)
                is_missing = np.isnan(values) if values.dtype.kind == "f" else values == column.missing
                is_whole[rows] &= ~is_missing.any(axis=1) | has_failed
        if schema is TRANSITIONS and num_rows:
            is_whole &= ~_find_lost_observations(datasets, num_rows, step)
        return is_whole
    return np.zeros(0, np.bool_)


def _find_lost_observations(datasets: dict[str, h5py.Dataset], num_rows: int, step: int) -> NDArray[np.bool_]:
    """Return whether rows have an observation of zeros, against the next or previous row of their episode."""
    pieces = [slice(start, min(start + step, num_rows)) for start in range(0, num_rows, step)]
    has_first, has_last = (
        np.concatenate([datasets[name][rows].any(axis=1) for rows in pieces])
        for name in ("observation", "next_observation")
    )
    order = np.argsort(episodes := datasets["episode"][:num_rows], kind="stable")
    earlier, later = order[:-1], order[1:]
    differs = (episodes[earlier] == episodes[later]) & (episodes[later] > 0) & (has_last[earlier] != has_first[later])
    is_lost = np.zeros(num_rows, np.bool_)
    for has_value, rows in ((has_first, later[differs]), (has_last, earlier[differs])):
        runs = np.cumsum(has_value)  # A lost write leaves adjacent rows of zeros.
        is_lost |= ~has_value & np.isin(runs, runs[rows[~has_value[rows]]])
    return is_lost


def _find_unfilled_chunk(scale: h5py.Dataset, num_rows: int) -> int:
    """Return the first row of the last chunk if rows do not fill it, and HDF5 has put NaN or -1 there; else -1."""
    start = num_rows - num_rows % scale.chunks[0]
    with suppress_damage():
        # The rows may have reached the disk before the new length did.
        if np.frombuffer(_read_chunk(scale, start)[0], scale.dtype)[-1] > 0:
            return -1
    return -1 if scale.id.get_create_plist().get_fill_time() == h5py.h5d.FILL_TIME_NEVER else int(start)


def _read_chunk(dataset: h5py.Dataset, start: int) -> tuple[bytes, int]:
    """Return the bytes of the chunk that begins with the row `start`, and its place in the file."""
    place = (start, 0)[: dataset.ndim]
    # h5py would allocate a random number of bytes for a missing chunk.
    if start >= len(dataset) or (offset := dataset.id.get_chunk_info_by_coord(place).byte_offset) is None:
        raise KeyError(f"{dataset.name} has no chunk at row {start}")
    return dataset.id.read_direct_chunk(place)[1], offset


def _count_stored(dataset: h5py.Dataset, file_bytes: int, unfilled: int) -> int:
    """Return the number of rows of a column before its first chunk that is missing, or that ends in stray zeros."""
    chunk_rows = dataset.chunks[0]
    count = partial(_count_in_chunk, dataset, file_bytes, unfilled)
    starts = range(0, len(dataset), chunk_rows)
    torn = bisect_left(starts, True, key=lambda start: count(start) < chunk_rows)
    return len(dataset) if torn == len(starts) else min(starts[torn] + count(starts[torn]), len(dataset))


def _count_in_chunk(dataset: h5py.Dataset, file_bytes: int, unfilled: int, start: int) -> int:
    """Return the number of stored rows in the chunk that begins with the row `start`."""
    with suppress_damage():
        contents, offset = _read_chunk(dataset, start)
        chunk_rows, num_bytes = dataset.chunks[0], file_bytes - offset
        # Zeros in place of NaN or -1 show that a write was lost.
        if start == unfilled and dataset.dtype.kind in "fiu":
            num_bytes = min(num_bytes, len(contents.rstrip(b"\0")))
        return int(np.clip(num_bytes * chunk_rows // len(contents), 0, chunk_rows))
    return 0
