"""Read a run that is finished, being written, or killed.

Files are open only while something is read from them, so that a notebook can open them too.
"""

from collections.abc import Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.errors import ResultsError, import_extra, require_choice
from galampi.results.atomic_files import MissingFileError, open_run_file
from galampi.results.counters import sum_counters
from galampi.results.parameter_sketch import ConsensusDistance, consensus_distance
from galampi.results.rows_after_power_loss import count_whole_rows
from galampi.results.schema import (
    COMPONENT,
    EPISODES,
    JOB_FILE_NAME,
    JOB_FORMAT,
    MAX_RANKS,
    NUM_ROWS,
    NUMBERS,
    RANK_FORMAT,
    RESTARTS,
    SKETCH,
    TABLES,
    TASK_NAMES,
    TableSchema,
    episodes_schema,
    rank_file_name,
    with_numbers,
)
from galampi.results.table import missing_rows, own_numbers, read_column
from galampi.results.transitions import read_all
from galampi.runtime.paths import exists, expand_path
from galampi.runtime.user_names import avoid

if TYPE_CHECKING:
    import pandas
    import xarray

TableName = Literal[
    "updates", "episodes", "sketches", "edges", "messages", "energy", "restarts", "failures", "evaluations"
]

_TABLES = {"sketches" if schema is SKETCH else name: schema for name, schema in TABLES.items()}


def open_run(path: Path | str) -> Run:
    """Open a run, with the rows that are committed now. Open it again to see newer ones.

    Args:
        path: Folder of the run, or its `job.h5`.

    Raises:
        ResultsError: There is no run, or a file is truncated, foreign or of a newer schema.
    """
    out = expand_path(path)
    if out.name == JOB_FILE_NAME:
        out = out.parent
    return Run(out)


class Table(Mapping[str, NDArray[Any]]):
    """The committed rows of one table of one rank: a mapping of column names to arrays, which are read on access.

    All columns have `num_rows` rows; there are none if the file does not exist yet. Rows that a power loss has torn
    are left out, with a warning.
    """

    def __init__(self, path: Path, schema: TableSchema, file: h5py.File | None, num_restarts: int) -> None:
        """Read the number of whole rows from `file`, the open file at `path`, which has so many restarts."""
        self.path = path
        self.schema = schema
        self.num_rows = 0
        self._width, self._num_restarts = 0, num_restarts
        if file is not None and schema.name in file:
            group = file[schema.name]
            if schema is SKETCH:
                self._width = len(group[COMPONENT.name])
            if schema is EPISODES:
                schema = episodes_schema(file.attrs)
            if schema.name in NUMBERS:
                self.schema = with_numbers(schema, own_numbers(file, schema.name))
            self.num_rows = count_whole_rows(path, file, self.schema)

    def __getitem__(self, name: str) -> NDArray[Any]:
        return self.read(name)[name]

    def __iter__(self) -> Iterator[str]:
        return (column.name for column in self.schema)

    def __len__(self) -> int:
        return len(self.schema.columns)

    def __repr__(self) -> str:
        return f"<Table {self.schema.name} of {self.path}: {self.num_rows} rows, {len(self)} columns>"

    def read(self, *names: str, start: int = 0, stop: int | None = None) -> dict[str, NDArray[Any]]:
        """Read some rows of some columns, opening the file once.

        Args:
            names: Names of the columns; none for all.
            start: First row, as in a slice.
            stop: Row after the last one, as in a slice.

        Returns:
            Column name to `[rows]` array. NaN, -1 or '' stand for columns that an older version did not write.

        Raises:
            KeyError: There is no such column.
            ResultsError: The file was damaged, or the run resumed, since it was opened.
        """
        columns = {column.name: column for column in self.schema}
        chosen = [columns[name] for name in names or columns]
        rows = slice(*slice(start, stop).indices(self.num_rows))
        if not self.num_rows:
            return {
                column.name: missing_rows(column, (0, self._width) if column.per_component else 0) for column in chosen
            }
        with open_run_file(self.path, RANK_FORMAT) as file:
            group = file[self.schema.name]
            is_shorter = group[NUM_ROWS][()] < self.num_rows > count_whole_rows(self.path, file, self.schema)
            if is_shorter or _num_restarts(file) != self._num_restarts:
                raise ResultsError(
                    f"{self.path}: was resumed from a checkpoint since the run was opened; open it again"
                )
            return {column.name: read_column(group, column, rows) for column in chosen}

    def to_pandas(self) -> pandas.DataFrame:
        """Return a data frame of all rows; the values of a sketch become columns `value_0`, `value_1`, ..."""
        columns: dict[str, NDArray[Any]] = {}
        for name, values in self.read().items():
            if values.ndim == 1:
                columns[name] = values
            else:
                columns.update({f"{name}_{index}": values[:, index] for index in range(values.shape[1])})
        return import_extra("pandas", "notebook").DataFrame(columns)

    def to_xarray(self) -> xarray.Dataset:
        """Return a dataset of all rows along the table's dimension, with units and descriptions as attributes."""
        values = self.read()
        variables = {
            column.name: (
                (self.schema.scale, "component") if column.per_component else (self.schema.scale,),
                values[column.name],
                {"units": column.units, "description": column.description},
            )
            for column in self.schema
        }
        dataset: xarray.Dataset = import_extra("xarray", "notebook").Dataset(
            variables, attrs={"description": self.schema.description}
        )
        return dataset


class RankFile:
    """The results file of one rank, as it was when the run was opened."""

    updates: Table
    episodes: Table
    sketches: Table
    edges: Table
    messages: Table
    energy: Table
    restarts: Table
    failures: Table
    evaluations: Table

    def __init__(self, path: Path, rank: int) -> None:
        """Read attributes and table lengths of the file at `path`; it need not exist yet."""
        self.path = path
        self.rank = rank
        self.exists = True
        """Whether the rank has begun to write."""
        self.attributes: dict[str, Any] = {}
        try:
            with open_run_file(path, RANK_FORMAT) as file:
                self.attributes = read_attributes(file)
                self._open_tables(file)
        except MissingFileError:
            self.exists = False
            self._open_tables(None)

    def _open_tables(self, file: h5py.File | None) -> None:
        num_restarts = 0 if file is None else _num_restarts(file)
        for name, schema in _TABLES.items():
            setattr(self, name, Table(self.path, schema, file, num_restarts))

    @cached_property
    def version(self) -> tuple[int, float | None]:
        """Number of restarts, and job time of the first update; either changes if rows have been taken back."""
        first = self.updates.read("time_s", stop=1)["time_s"]
        return self.restarts.num_rows, float(first[0]) if len(first) else None

    def table(self, name: TableName) -> Table:
        """Return one of the tables by its name, or raise UserError if there is none."""
        table: Table = getattr(self, require_choice("table", name, _TABLES))
        return table


class Run:
    """One run: the attributes of `job.h5`, and the files of its ranks."""

    def __init__(self, out: Path) -> None:
        """Read `job.h5` in the folder `out`; see `open_run`."""
        self.path = out
        # The process may change its folder before other files are read.
        self._folder = out.absolute()
        self.attributes: dict[str, Any] = {}
        """Root attributes of `job.h5`; empty if there is none."""
        try:
            with open_run_file(out / JOB_FILE_NAME, JOB_FORMAT) as file:
                self.attributes = read_attributes(file)
        except MissingFileError as error:
            if not _find_ranks(out):
                raise ResultsError(f"{out}: no run here; neither {JOB_FILE_NAME} nor {rank_file_name(0)}") from error
        self.num_ranks: int = self.attributes.get("num_ranks") or (_find_ranks(out) or [0])[-1] + 1
        """Number of ranks of the job; without `job.h5` it follows from the files' names."""
        if not isinstance(self.num_ranks, int) or not 1 <= self.num_ranks <= MAX_RANKS:
            raise ResultsError(f"{out}: num_ranks is {self.num_ranks!r:.40}; must be 1 to {MAX_RANKS:,}")

    @cached_property
    def ranks(self) -> tuple[RankFile, ...]:
        """The files of the ranks that are part of the job, by rank."""
        return tuple(RankFile(self._folder / rank_file_name(rank), rank) for rank in range(self.num_ranks))

    @cached_property
    def all_ranks(self) -> tuple[RankFile, ...]:
        """`ranks`, and then the files of ranks that left when the run was resumed on fewer.

        Totals of the job, as of steps, episodes and energy, are sums over these.
        """
        left = [rank for rank in _find_ranks(self._folder) if rank >= self.num_ranks]
        return self.ranks + tuple(RankFile(self._folder / rank_file_name(rank), rank) for rank in left)

    @property
    def missing_ranks(self) -> list[int]:
        """Ranks of the job whose file is missing: it was lost, or they have not begun."""
        return [rank for rank in range(self.num_ranks) if not exists(self._folder / rank_file_name(rank))]

    @property
    def status(self) -> str:
        """`running`, `finished`, `stopped`, `partial` or `failed`; `unknown` without `job.h5`.

        A job that was killed still has the status `running`.
        """
        return str(self.attributes.get("status", "unknown"))

    @property
    def job_toml(self) -> str:
        """The job with all its settings, as the text of a job file; without `job.h5` it raises ResultsError."""
        if "job_toml" not in self.attributes:
            raise ResultsError(f"{self.path / JOB_FILE_NAME}: missing, or without attribute job_toml")
        return str(self.attributes["job_toml"])

    @property
    def task_names(self) -> tuple[str, ...]:
        """Name of each task, by the values of the column `task` of `episodes`; none if the job has no tasks."""
        return tuple(self.attributes.get(TASK_NAMES, ()))

    @property
    def num_optimizer_steps(self) -> int:
        """Optimizer steps of an update, each with a message; 1 for runs whose release sent once an update."""
        return int(self.attributes.get("num_optimizer_steps", 1))

    @property
    def num_rounds(self) -> int:
        """Rounds of gossip for each optimizer step, since the last restart."""
        return int(self.attributes.get("num_rounds", 1))

    def transitions(self) -> dict[str, NDArray[Any]]:
        """Return the transitions that the run has stored, of all ranks and starts, by column.

        Beside the columns of the files there is `rank`, which is -1 for transitions taken from another run. `episode`
        and `transition` count through all files. The rows of an episode are in order, but not adjacent.

        Raises:
            ResultsError: The run has none, or a file is damaged.
        """
        return read_all(self._folder)

    def to_pandas(self, table: TableName = "updates") -> pandas.DataFrame:
        """Return one table of `all_ranks` as a data frame, with `rank` as its first column.

        The column `env_steps` counts the env steps of one rank. A table with that column also has `job_env_steps`:
        the env steps of all ranks by then.
        """
        library = import_extra("pandas", "notebook")
        frames = []
        for file in self.all_ranks:
            frame = file.table(table).to_pandas()
            frame.insert(0, "rank", file.rank)
            frames.append(frame)
        # Empty frames would change the types of the columns.
        joined: pandas.DataFrame = library.concat(
            [each for each in frames if len(each)] or frames[:1], ignore_index=True
        )
        if table in ("updates", "episodes"):
            times_s, rows = np.unique(joined["time_s"], return_inverse=True)
            counts = (file.updates.read("time_s", "env_steps") for file in self.all_ranks)
            joined = joined.rename(columns=partial(avoid, reserved={"job_env_steps"}))
            joined["job_env_steps"] = sum_counters(counts, "env_steps", times_s).round().astype(np.int64)[rows]
        return joined

    def to_xarray(self, table: TableName = "updates") -> xarray.Dataset:
        """Return one table of `all_ranks` as a dataset, with `rank` as its first dimension.

        Ranks are joined by the table's own dimension (`update`, `episode`, ...). Missing rows are NaN, so integers
        become floating-point numbers.
        """
        present = [file for file in self.all_ranks if file.table(table).num_rows] or list(self.ranks[:1])
        datasets = [file.table(table).to_xarray() for file in present]
        ranks = import_extra("pandas", "notebook").Index([file.rank for file in present], name="rank")
        joined: xarray.Dataset = import_extra("xarray", "notebook").concat(
            datasets, dim=ranks, join="outer", data_vars="all", combine_attrs="override"
        )
        return joined

    def consensus_distance(
        self, align: Literal["time", "update"] = "time", last: int | None = None, *, pairs: bool = True
    ) -> ConsensusDistance:
        """Estimate the distance of each rank's parameters to the mean of all ranks, from their sketches.

        For every moment and rank i it is ||S(z_i) - mean_j S(z_j)||. As the sketch S is linear, that is
        ||z_i - mean_j z_j|| with the error that `Sketch` states.

        Args:
            align: `time` compares each sketch of rank 0 with those of other ranks that are nearest in time; ranks are
                sketched at the same times, give or take an update (see record.sketch_every_s). `update` compares
                sketches after the same number of updates, which suits allreduce but not ranks of unequal speed.
            last: Number of newest sketches to read of each rank; None for all.
            pairs: Compute the distances between every two ranks too; time and memory grow with N^2.

        Returns:
            The distances; with no moments if the ranks' sketches do not overlap.

        Raises:
            ResultsError: A rank has no sketches.
        """
        for file in self.ranks:
            if not file.sketches.num_rows:
                raise ResultsError(f"{file.path}: holds no sketches; see record.sketch_every_s")
        tables = [file.sketches.read(start=-last if last else 0) for file in self.ranks]
        if len({table["value"].shape[1] for table in tables}) > 1:
            raise ResultsError(f"{self.path}: the ranks' sketches differ in size")
        return consensus_distance(tables, align, pairs=pairs)


def _num_restarts(file: h5py.File) -> int:
    return int(file[RESTARTS.name][NUM_ROWS][()]) if RESTARTS.name in file else 0


def _find_ranks(out: Path) -> list[int]:
    return sorted(int(path.stem[5:]) for path in out.glob("rank-*.h5") if path.stem[5:].isdecimal())


def read_attributes(file: h5py.File) -> dict[str, Any]:
    """Return the root attributes as plain Python values. A job gets the version that releases up to 1.0 left out."""
    attributes = {
        name: value.tolist() if isinstance(value, np.ndarray | np.generic) else value
        for name, value in file.attrs.items()
    }
    job = str(attributes.get("job_toml"))
    # The first records of experiments hold only the settings of their plan, and not those of `[record]`.
    if not job.startswith("version = ") and "\n[record]\n" in job:
        attributes["job_toml"] = f"version = 0\n{job}"
    return attributes
