"""Write the results file of one rank."""

import math
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

import h5py
import numpy as np
from numpy.typing import ArrayLike

from galampi.errors import ResultsError
from galampi.results.atomic_files import is_same_file, open_for_reading
from galampi.results.job_file import Attribute
from galampi.results.parameter_sketch import Sketch
from galampi.results.schema import (
    MAX_NUMBERS,
    NUM_ROWS,
    NUMBERS,
    RANK_FORMAT,
    TABLES,
    TERM_PREFIX,
    EvaluationRow,
    UpdateRow,
    with_numbers,
)
from galampi.results.table import TableWriter, own_numbers
from galampi.results.table_file import TableFile

MAX_TRACEBACK_BYTES = np.dtype(TABLES["failures"].columns[-1].dtype).itemsize
_COUNTED = ("updates", "episodes", "sketch")


class Position(NamedTuple):
    """Numbers of rows that a checkpoint counts, of the tables `_COUNTED`."""

    num_updates: int
    num_episodes: int
    num_sketches: int


@dataclass(frozen=True, kw_only=True)
class Restart:
    """Record of a resume; `schema.RESTARTS` describes the values."""

    update: int
    time_s: float
    reason: str
    weights_restarted: bool
    changes: str = ""

    def row(self) -> tuple[int, float, str, str, int, str]:
        """Return the values for a row of `restarts`, without its number; the wall clock is read in this call."""
        now = datetime.now(UTC).isoformat(timespec="seconds")
        return self.update, self.time_s, now, self.reason, int(self.weights_restarted), self.changes


class RankWriter(TableFile):
    """The results file of one rank."""

    def __init__(
        self,
        path: Path,
        *,
        rank: int,
        thinning: int = 1,
        sketch: Sketch | None = None,
        attributes: Mapping[str, Attribute] | None = None,
        resume_at: Position | None = None,
        restart: Restart | None = None,
    ) -> None:
        """Create a new file, or resume the one at `path`.

        A resume copies the rows up to `resume_at` into a new file, which then replaces the old one: HDF5 cannot write
        to a file whose writer was killed.

        Args:
            path: The file, `OUT/rank-0000.h5`. Its folder is created.
            rank: Rank that writes it.
            thinning: Record updates whose number is a multiple of it.
            sketch: Sketch of the values that `write_sketch` gets; None if the job makes none.
            attributes: Further root attributes. A resume adds them to the old ones.
            resume_at: `position` of the checkpoint; None for a new file.
            restart: Record of the resume; given exactly if `resume_at` is.

        Raises:
            ResultsError: There is a file already; or the file to resume is missing, damaged, has fewer rows than
                `resume_at`, or was written with another thinning or sketch.
        """
        if (resume_at is None) != (restart is None):
            raise ValueError("resume_at and restart must be given together")
        super().__init__(path)
        self.thinning = thinning
        self._sketch = sketch
        self._numbers: dict[str, list[str]] = {table: [] for table in NUMBERS}
        attributes = {**(attributes or {}), "rank": rank, "thinning": thinning}
        path.parent.mkdir(parents=True, exist_ok=True)
        if resume_at is None or restart is None:
            if path.exists():
                raise ResultsError(f"{path}: exists already; resume the run, or choose another directory")
            with self._new_file(attributes):
                return
        try:
            old = open_for_reading(path, RANK_FORMAT)
        except FileNotFoundError as error:
            raise ResultsError(f"{path}: no such file; the checkpoint cannot be resumed without it") from error
        with old:
            if old.attrs["thinning"] != thinning:
                raise ResultsError(f"{path}: thinning is {old.attrs['thinning']}, the job now asks for {thinning}")
            if sketch is None and "sketch" in old:
                raise ResultsError(f"{path}: holds sketches, the job now asks for none")
            self._numbers = {table: own_numbers(old, table) for table in NUMBERS}
            with self._new_file({**old.attrs, **attributes}):
                num_rows = dict(zip(_COUNTED, resume_at, strict=True))
                for name in ("edges", "messages", "evaluations"):
                    if name in old:
                        updates = old[name]["update"][: old[name][NUM_ROWS][()]]
                        num_rows[name] = int(np.searchsorted(updates, restart.update, side="right"))
                # Energy that was used after the checkpoint was used all the same, so its rows stay, as failures do.
                self._copy_rows(old, num_rows)
                self._tables["restarts"].append_numbered(*restart.row())
                self.flush()

    def write_update(self, row: UpdateRow, terms: Mapping[str, float] = MappingProxyType({})) -> None:
        """Buffer one row of `updates`, unless thinning drops it. Each name in `terms` becomes a column."""
        if row.update % self.thinning == 0:
            own = self._in_columns("updates", {TERM_PREFIX + name: value for name, value in terms.items()})
            self._tables["updates"].rows.append((*row, *own))

    def write_episode(
        self,
        *,
        episodic_return: float,
        length: int,
        env_steps: int,
        time_s: float,
        simulator: int,
        numbers: Mapping[str, float] = MappingProxyType({}),
    ) -> None:
        """Buffer one row of `episodes`; `schema.EPISODES` describes the values. Each of `numbers` gets a column."""
        own = self._in_columns("episodes", numbers)
        self._tables["episodes"].append_numbered(episodic_return, length, env_steps, time_s, simulator, *own)

    def write_evaluation(self, row: EvaluationRow) -> None:
        """Buffer one row of `evaluations`."""
        self._tables["evaluations"].rows.append(row)

    def write_failure(
        self, *, update: int, time_s: float, simulator: int, simulator_episode: int, error: str, traceback: str
    ) -> None:
        """Buffer one row of `failures`; `schema.FAILURES` describes the values."""
        texts = error.encode("ascii", "replace"), traceback.encode("ascii", "replace")[-MAX_TRACEBACK_BYTES:]
        self._tables["failures"].append_numbered(update, time_s, simulator, simulator_episode, *texts)

    def write_sketch(self, update: int, time_s: float, values: ArrayLike) -> None:
        """Buffer one row of `sketch`: the `[size]` sketch of z after an update."""
        # The caller may reuse its array before the next flush.
        self._tables["sketch"].rows.append((update, time_s, np.array(values, np.float32)))

    def write_edges(
        self,
        update: int,
        time_s: float,
        hops: Iterable[int],
        sent: Iterable[int],
        received: Iterable[int],
        skipped: Iterable[int],
    ) -> None:
        """Buffer one row of `edges` for each hop."""
        for counts in zip(hops, sent, received, skipped, strict=True):
            self._tables["edges"].append_numbered(update, time_s, *counts)

    def write_messages(self, update: int, messages: Iterable[tuple[int, int, float, int, int]]) -> None:
        """Buffer one row of `messages` for each message averaged; `schema.MESSAGES` describes it, from `sender` on.

        Thinning drops them all: the exchange between two recorded updates cannot be followed anyway.
        """
        if self.thinning == 1:
            for message in messages:
                self._tables["messages"].append_numbered(update, *message)

    def write_energy(self, time_s: float, host: str, energy_j: Mapping[str, float]) -> None:
        """Buffer one row of `energy` for each source: the joules counted since the last (re)start."""
        for source, joules in energy_j.items():
            names = (name.encode("ascii", "replace") for name in (host, source))
            self._tables["energy"].append_numbered(time_s, *names, joules)

    def position(self) -> Position:
        """Flush, wait for the disk, and return the numbers of rows, which a checkpoint stores to resume from."""
        # A checkpoint must never count rows that could be lost.
        self.flush()
        self.sync()
        return Position(*(self._tables[name].num_rows if name in self._tables else 0 for name in _COUNTED))

    @property
    def num_failures(self) -> int:
        """Number of rows in `failures`, buffered ones included."""
        return self._tables["failures"].num_rows + len(self._tables["failures"].rows)

    @property
    def is_in_place(self) -> bool:
        """Whether `path` is still this file: it may have been renamed, removed or replaced."""
        return is_same_file(self.path, os.fstat(self._file.id.get_vfd_handle()))

    @contextmanager
    def _new_file(self, attributes: Mapping[str, object]) -> Iterator[None]:
        """Create a file with empty tables, which the body may fill, and then put it in place of the one at `path`."""
        with self._create(RANK_FORMAT, attributes):
            schemas = TABLES | {name: with_numbers(TABLES[name], own) for name, own in self._numbers.items()}
            if self._sketch is None:
                del schemas["sketch"]
            self._tables = {
                name: TableWriter(self._file, schema, self._sketch if name == "sketch" else None)
                for name, schema in schemas.items()
            }
            yield

    def _in_columns(self, table: str, numbers: Mapping[str, float]) -> list[float]:
        """Return numbers in the order of a table's added columns; add a column for each new name, up to `MAX_NUMBERS`.

        A file that others may read cannot get a new column, so a new name copies all rows into a new file.
        """
        named, columns = {_column_name(name): value for name, value in numbers.items()}, self._numbers[table]
        if new := [name for name in named if name not in columns][: MAX_NUMBERS - len(columns)]:
            self.flush()
            self._file.close()
            columns += new
            with open_for_reading(self.path, RANK_FORMAT) as old, self._new_file(dict(old.attrs)):
                self._copy_rows(old, {})
        return [named.get(name, math.nan) for name in columns]

    def _copy_rows(self, old: h5py.File, num_rows: Mapping[str, int]) -> None:
        """Copy the rows of every table: as many as `num_rows` has, or all that are committed."""
        for name, table in self._tables.items():
            # Older versions did not write every table.
            if name in old or name == "sketch":
                table.copy(old, num_rows.get(name))


def _column_name(name: str) -> str:
    """Return a column name without `/`, which HDF5 forbids, and unlike those of the schema and of data frames."""
    column = name.replace("/", "_").replace("\0", "_").strip(".") or "_"
    return f"{column}_" if column in {*(column.name for column in TABLES["episodes"]), NUM_ROWS, "rank"} else column
