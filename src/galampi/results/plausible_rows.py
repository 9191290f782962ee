"""Judges rows that have no checksums, as those of galampi 1.2.0, by their values and by how HDF5 has stored them."""

from bisect import bisect_left
from functools import partial
from pathlib import Path

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.results.atomic_files import suppress_damage
from galampi.results.schema import EVALUATIONS, NUM_ROWS, SKETCH, TRANSITIONS, TableSchema
from galampi.results.table import open_columns, rows_per_piece

_ALWAYS_KNOWN = ("update", "env_steps", "time_s", "return", "length")
"""Columns of a rank's file that no whole row lacks."""


def are_numbered(schema: TableSchema, numbers: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Return whether values of a first column were written. A sketch or an evaluation may precede all updates."""
    may_be_zero = (np.arange(len(numbers)) == 0) & (schema in (SKETCH, EVALUATIONS))
    return np.asarray(numbers >= np.where(may_be_zero, 0, 1))


def judge_rows(path: Path, group: h5py.Group, schema: TableSchema, *, may_be_torn: bool) -> NDArray[np.bool_]:
    """Return for the rows of a table without checksums whether they look whole; those at a torn end are left out.

    Only a file that `may_be_torn` is judged by its chunks. Another program may have repacked a closed one.
    """
    with suppress_damage():
        datasets = {name: h5py.Dataset(each) for name, each in open_columns(group).items()}
        num_rows = min(map(len, datasets.values()))
        if may_be_torn:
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
            is_whole[rows] = are_numbered(schema, datasets[schema.scale][rows])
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
