"""Write the results file of one rank."""

import math
import shutil
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import h5py
import numpy as np
from numpy.typing import ArrayLike

from galampi.errors import ResultsError
from galampi.results.atomic_files import explain_damage, open_for_reading
from galampi.results.job_file import Attribute
from galampi.results.parameter_sketch import Sketch
from galampi.results.rows_after_power_loss import count_whole_rows, may_be_torn, warn_of_dropped_rows
from galampi.results.schema import (
    MAX_NUMBERS,
    METHOD_PREFIX,
    NUM_ROWS,
    NUMBERS,
    RANK_FORMAT,
    TABLES,
    TERM_PREFIX,
    EvaluationRow,
    UpdateRow,
    episodes_schema,
    with_numbers,
)
from galampi.results.table import own_numbers
from galampi.results.table_file import GrowingTable, TableFile
from galampi.runtime.paths import exists
from galampi.runtime.user_names import avoid

MAX_TRACEBACK_BYTES = np.dtype(TABLES["failures"].columns[-1].dtype).itemsize
_RESERVED = {NUM_ROWS, "rank", "", "."}
"""Names beside those of the schema that no added column may have: one of data frames, and two that HDF5 forbids."""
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


class RankWriter(TableFile):
    """The results file of one rank."""

    def __init__(
        self,
        path: Path,
        *,
        rank: int,
        thinning: int = 1,
        sketch: Sketch | None = None,
        attributes: Mapping[str, Attribute] = {},
        resume_at: Position | None = None,
        restart: Restart | None = None,
    ) -> None:
        """Create a new file, or resume the one at `path`.

        A resume copies all attributes, tables and columns, with the rows up to `resume_at`, into a new file, which then
        replaces the old one. If a power loss has torn some of these rows, it copies the whole ones, and keeps the old
        file as `NAME.damaged`.

        Args:
            path: The file, `OUT/rank-0000.h5`. Its folder is created.
            rank: Rank that writes it.
            thinning: Record updates whose number is a multiple of it. The file notes the largest of all its starts.
            sketch: Sketch of the values that `write_sketch` gets; None if the job makes none.
            attributes: Further root attributes. A resume adds them to the old ones.
            resume_at: `position` of the checkpoint; None for a new file.
            restart: Record of the resume; given exactly if `resume_at` is.

        Raises:
            ResultsError: There is a file already; or the file to resume is missing, damaged, has fewer rows than
                `resume_at`, or was written with another sketch.
        """
        super().__init__(path, RANK_FORMAT, {**attributes, "rank": rank, "thinning": thinning})
        self.thinning = thinning
        self._numbers: dict[str, list[str]] = {table: [] for table in NUMBERS}
        path.parent.mkdir(parents=True, exist_ok=True)
        if resume_at is None or restart is None:
            if exists(path):
                raise ResultsError(f"{path}: exists already; resume the run, or choose another directory")
            self._define_tables(sketch)
            self._replace()
            return
        with open_for_reading(path, RANK_FORMAT) as old:
            with explain_damage(path, old):
                self._attributes = {**old.attrs, **self._attributes, "thinning": max(thinning, old.attrs["thinning"])}
                if sketch is None and "sketch" in old:
                    sketch = Sketch(old["sketch/value"].shape[1], int(old["sketch"].attrs["num_parameters"]))
                self._define_tables(sketch)
                self._take_rows(old, resume_at, restart.update)
            now = datetime.now(UTC).isoformat(timespec="seconds")
            self._tables["restarts"].append_numbered(
                restart.update, restart.time_s, now, restart.reason, int(restart.weights_restarted), restart.changes
            )
            self._replace(old)

    def write_update(
        self, row: UpdateRow, terms: Mapping[str, float] = {}, of_method: Mapping[str, float] = {}
    ) -> None:
        """Buffer one row of `updates`, unless thinning drops it. Each further name becomes a column."""
        if row.update % self.thinning == 0:
            named = {TERM_PREFIX + name: value for name, value in terms.items()}
            own = self._in_columns("updates", named | {METHOD_PREFIX + name: of_method[name] for name in of_method})
            self._tables["updates"].rows.append((*row, *own))

    def write_episode(
        self,
        *,
        episodic_return: float,
        length: int,
        env_steps: int,
        time_s: float,
        simulator: int,
        task: int | None = None,
        numbers: Mapping[str, float] = {},
    ) -> None:
        """Buffer one row of `episodes`; `schema.EPISODES` describes the values. Each of `numbers` gets a column.

        `task` is given exactly if the file has the attribute `task_names`.
        """
        own = [*([] if task is None else [task]), *self._in_columns("episodes", numbers)]
        self._tables["episodes"].append_numbered(episodic_return, length, env_steps, time_s, simulator, *own)

    def write_evaluation(self, row: EvaluationRow, by_task: Mapping[str, float] = {}) -> None:
        """Buffer one row of `evaluations`. Each name in `by_task` becomes a column."""
        own = self._in_columns("evaluations", by_task, max_columns=sys.maxsize)
        self._tables["evaluations"].rows.append((*row, *own))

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

    def write_edges(self, update: int, time_s: float, *columns: Iterable[int]) -> None:
        """Buffer one row of `edges` for each hop. The `columns` are `hop`, `sent`, `received` and `skipped`."""
        for counts in zip(*columns, strict=True):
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

    def _define_tables(self, sketch: Sketch | None) -> None:
        """Create the empty tables that the file's attributes call for."""
        self._schemas = TABLES | {"episodes": episodes_schema(self._attributes)}
        self._reserved = _RESERVED | {column.name for column in self._schemas["episodes"]}
        self._tables = {name: GrowingTable(schema) for name, schema in self._schemas.items() if name != "sketch"}
        if sketch is not None:
            self._tables["sketch"] = GrowingTable(TABLES["sketch"], sketch)

    def _take_rows(self, old: h5py.File, position: Position, update: int) -> None:
        """Set the columns and the number of rows that each table keeps of the old file."""
        counted, is_damaged = dict(zip(_COUNTED, position, strict=True)), False
        # Older versions did not write every table.
        for name, table in ((name, table) for name, table in self._tables.items() if name in old):
            if name in NUMBERS:
                self._numbers[name] = own_numbers(old, name)
                table.schema = with_numbers(self._schemas[name], self._numbers[name])
            # Energy that was used after the checkpoint was used all the same, so its rows stay, as failures do.
            table.num_rows = num_whole = count_whole_rows(self.path, old, table.schema)
            if name in ("edges", "messages", "evaluations") and num_whole:
                table.num_rows = int(np.searchsorted(old[name]["update"][:num_whole], update, side="right"))
            elif counted.get(name, num_whole) <= num_whole:
                table.num_rows = counted.get(name, num_whole)
            elif may_be_torn(old) or old[name][NUM_ROWS][()] > num_whole:
                num_committed, is_damaged = int(old[name][NUM_ROWS][()]), True
                warn_of_dropped_rows(self.path, name, max(counted[name], num_committed) - num_whole, num_whole)
            else:
                raise ResultsError(f"{self.path}: {name} has {num_whole} rows, the checkpoint counts {counted[name]}")
        if is_damaged:
            shutil.copyfile(self.path, self.path.with_name(f"{self.path.name}.damaged"))

    def _in_columns(self, table: str, numbers: Mapping[str, float], max_columns: int = MAX_NUMBERS) -> list[float]:
        """Return numbers in the order of a table's added columns; add a column for each new name, up to `max_columns`.

        A file that others may read cannot get a new column, so a new name copies all rows into a new file.
        """
        named, columns = {avoid(name, self._reserved): value for name, value in numbers.items()}, self._numbers[table]
        if new := [name for name in named if name not in columns][: max_columns - len(columns)]:
            self.flush()
            columns += new
            self._tables[table].schema = with_numbers(self._schemas[table], columns)
            self._copy()
        return [named.get(name, math.nan) for name in columns]
