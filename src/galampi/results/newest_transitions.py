"""Chooses the newest stored transitions for a buffer, and orders them by time. Only one rank reads each file.

The files of one start of a job cover the same time. So a row counts as written at its start's number, plus the share
of its file that ends with it. All ranks measure some files, make the same `Plan`, and trade the rows of their shares.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

import numpy as np

from galampi.results.transitions import StoredFile, read_pieces, start_of

_BATCH_BYTES = 16 << 20
"""Size of the rows that a rank receives at once."""
_TICKS = 1 << 32
"""Units of time in one start. Whole numbers make the plan exact."""
_MAX_SIMULATORS = 1 << 24


class Plan:
    """The newest `capacity` env steps of some files, and a few more, in batches that follow each other in time."""

    def __init__(self, files: Iterable[StoredFile], capacity: int, row_type: np.dtype[np.void], num_parts: int) -> None:
        """Plan for records of `row_type`, whose episodes are dealt in turn to `num_parts` buffers.

        Of each file, only the rows of its `tasks` are taken.
        """
        self._files = sorted(file for file in files if file.num_env_steps)
        self._type, self._num_parts = np.dtype([("time", np.int64), ("row", row_type)]), num_parts
        starts = groupby(self._files, lambda file: start_of(file.path))
        self._starts = np.array([number for number, (_, each) in enumerate(starts) for _ in each], np.int64)
        self._sizes = np.array([file.num_env_steps for file in self._files], np.int64)
        self._first_episodes = np.cumsum([0, *(file.num_episodes for file in self._files)])
        total, step = int(self._sizes.sum()), max(1, _BATCH_BYTES // self._type.itemsize) * num_parts
        self._bounds = [self._time_of(number + 1) for number in [*range(max(total - capacity, 0), total, step), total]]

    def read_share(self, rank: int, num_ranks: int) -> Iterator[list[bytes]]:
        """Read the files of one of the ranks now, and return for each batch their rows for each buffer."""
        is_needed = self._count_before(self._bounds[0]) < self._sizes
        pieces = [piece for number in np.flatnonzero(is_needed)[rank::num_ranks] for piece in self._read(int(number))]
        return (self._batch(pieces, start, stop) for start, stop in zip(self._bounds, self._bounds[1:], strict=False))

    def merge(self, parts: Sequence[bytes]) -> np.ndarray:
        """Return the records of one batch in the order of time, from the parts of all ranks."""
        rows = np.frombuffer(b"".join(parts), self._type)
        return np.asarray(rows["row"][np.argsort(rows["time"], kind="stable")])

    def _count_before(self, time: int) -> np.ndarray:
        """Return for each file the number of its env steps before a time. The k-th of n has the time k / n."""
        ticks = np.clip(time - self._starts * _TICKS, 1, _TICKS + 1)
        return np.asarray((ticks - 1) * self._sizes // _TICKS)

    def _time_of(self, number: int) -> int:
        """Return the time of the env step with a number from 1 among all; after the last one, a later time."""
        times = range((int(self._starts.max(initial=0)) + 1) * _TICKS + 1)
        return bisect_left(times, number, key=lambda time: int(self._count_before(time + 1).sum()))

    def _read(self, number: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield the chosen rows of a file with their buffers. Its simulators get numbers that no other file has."""
        file, num_before = self._files[number], 0
        first = int(self._count_before(self._bounds[0])[number])
        for piece in read_pieces(file.path):
            steps = num_before + np.cumsum(~piece["failed"])
            num_before = int(steps[-1])
            is_chosen = (np.maximum(steps, 1) > first) & np.isin(piece.get("task", 0), file.tasks)
            if not is_chosen.any():
                continue
            rows = np.zeros(len(steps), self._type)
            rows["time"] = self._starts[number] * _TICKS - (-np.maximum(steps, 1) * _TICKS // file.num_env_steps)
            for name in self._type["row"].names or ():
                rows["row"][name] = piece[name]
            rows["row"]["simulator"] += number * _MAX_SIMULATORS
            yield rows[is_chosen], (self._first_episodes[number] + piece["episode"][is_chosen] - 1) % self._num_parts

    def _batch(self, pieces: Sequence[tuple[np.ndarray, np.ndarray]], start: int, stop: int) -> list[bytes]:
        parts: list[list[bytes]] = [[] for _ in range(self._num_parts)]
        for rows, buffers in pieces:
            chosen = slice(*np.searchsorted(rows["time"], [start, stop]))
            for buffer in np.unique(buffers[chosen]):
                parts[buffer].append(rows[chosen][buffers[chosen] == buffer].tobytes())
        return [b"".join(each) for each in parts]
