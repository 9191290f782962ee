"""The transitions of an off-policy learner, `OUT/transitions/`: a file for each rank and each start of the job.

No later start changes a file, so a kill or a power loss can cost only the rows that were not saved yet.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import count, groupby
from pathlib import Path
from typing import Any, NamedTuple

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.errors import ResultsError
from galampi.results.atomic_files import DamagedError, make_folder, open_run_file
from galampi.results.file_names import Entry
from galampi.results.rows_after_power_loss import find_whole_rows, warn_once
from galampi.results.schema import NUM_ROWS, TRANSITIONS, TRANSITIONS_FORMAT
from galampi.results.table import read_column, rows_per_piece
from galampi.results.table_file import GrowingTable, TableFile
from galampi.runtime.paths import exists

FOLDER = Entry.TRANSITIONS
TAKEN = "from-*.h5"
"""Names of the files with transitions of another run. They sort before the run's own, which are newer."""
TASKS = "simulator_tasks"
"""Attribute of a file with the task of each simulator; a job without tasks has none."""
NONE_STORED = "holds no transitions; A2C and PPO store none"

Rows = dict[str, NDArray[Any]]


class StoredFile(NamedTuple):
    """A file of transitions, with its numbers of whole env steps and of episodes."""

    path: Path
    num_env_steps: int
    num_episodes: int
    num_torn: int = 0  # Committed rows that are not whole; 0 if no row is whole.
    num_copied_files: int = 0  # Files that were copied from another run with this one; 0 if unknown.
    tasks: tuple[int, ...] = (0,)  # Tasks of its simulators.


class TransitionWriter(TableFile):
    """A new file of transitions. It numbers rows and episodes, and flushes by itself."""

    _keeps_checksums = True

    def __init__(
        self, path: Path, rank: int, first: Mapping[str, NDArray[Any]], period_s: float, **attributes: Any
    ) -> None:
        """Create a file for rows with the shapes of `first`. A flush is due `period_s` after the last one."""
        super().__init__(path, TRANSITIONS_FORMAT, {"rank": rank, **attributes})
        make_folder(path.parent)
        widths = {column.name: first[column.name].shape[1] for column in TRANSITIONS if column.per_component}
        self._table = self._tables[TRANSITIONS.name] = GrowingTable(TRANSITIONS, widths=widths)
        self._replace()
        self._period_s, self._due_s = period_s, 0.0
        self._episodes: dict[int, int] = {}
        self._episode_numbers = count(1)

    def append(self, rows: Mapping[str, NDArray[Any]]) -> None:
        """Add rows with the columns of `TRANSITIONS`, from `simulator` on. After a slow step they are saved at once."""
        has_ended = rows["terminated"] | rows["truncated"]
        for is_last, simulator, *others in zip(
            has_ended, *(rows[each.name] for each in TRANSITIONS.columns[2:]), strict=True
        ):
            episode = self._episodes.pop(simulator, None) or next(self._episode_numbers)
            self._table.append_numbered(episode, simulator, *others)
            if not is_last:
                self._episodes[simulator] = episode
        if time.monotonic() >= self._due_s:
            self.save()

    def save(self) -> None:
        """Flush, so that the rows also survive the loss of this node."""
        if self._table.rows:
            self.flush()
        self._due_s = time.monotonic() + self._period_s


def new_path(out: Path, start: int, rank: int) -> Path:
    """Return an unused path for the transitions of a rank, after `start` resumes."""
    paths = (out / FOLDER / f"start-{number:04d}-rank-{rank:04d}.h5" for number in count(start))
    return next(path for path in paths if not exists(path))


def find_files(out: Path) -> list[Path]:
    """Return the files of a run, the oldest first."""
    return sorted([*(out / FOLDER).glob("start-*-rank-*.h5"), *(out / FOLDER).glob(TAKEN)])


def rank_of(path: Path) -> int:
    """Return the rank that wrote a file; -1 for transitions of another run."""
    return -1 if path.name.startswith("from-") else writer_of(path)


def writer_of(path: Path) -> int:
    """Return the rank that collected the transitions of a file, in any run; -1 if the name of a copy does not say."""
    return int(path.stem.rpartition("-")[2]) if "-rank-" in path.name else -1


def start_of(path: Path) -> str:
    """Return a name that is the same for all files that were written at the same time."""
    return path.stem.rpartition("-")[0]


def read_pieces(path: Path, *names: str, first: int = 0) -> Iterator[Rows]:
    """Yield some columns of a file, or all, from the row with the index `first` on, a few megabytes at a time.

    Torn rows are left out, with a warning, and so is the rest of a file that is damaged. In a job with tasks, all
    columns include `task`.

    Raises:
        ResultsError: The system refuses to read the file, or it is foreign or of a newer schema.
    """
    try:
        with open_run_file(path, TRANSITIONS_FORMAT) as file:
            tasks = None if names else file.attrs.get(TASKS)
            for piece in _read_rows(file[TRANSITIONS.name], find_whole_rows(path, file, TRANSITIONS, first), names):
                yield piece if tasks is None else piece | {"task": tasks[piece["simulator"]]}
    except DamagedError as error:
        warn_once(path, f"dropped the rows that cannot be read: {str(error).removeprefix(f'{path}: ')}")


def _read_rows(group: h5py.Group, whole: NDArray[np.int64], names: Sequence[str]) -> Iterator[Rows]:
    """Yield the rows with the indices `whole`. Episodes are truncated where rows between these are missing."""
    columns = [column for column in TRANSITIONS if column.name in names or not names]
    runs = np.split(whole, np.flatnonzero(np.diff(whole) > 1) + 1) if len(whole) else []
    for run in runs:
        first, stop, step, cut = int(run[0]), int(run[-1]) + 1, rows_per_piece(group), np.zeros(0, np.int64)
        if run is not runs[-1]:
            cut = stop - 1 - np.unique(group["simulator"][first:stop][::-1], return_index=True)[1]
        for start in range(first, stop, step):
            rows = slice(start, min(start + step, stop))
            piece = {each.name: read_column(group, each, rows) for each in columns}
            if "truncated" in piece:
                piece["truncated"][cut[(rows.start <= cut) & (cut < rows.stop)] - start] = 1
            yield {name: values == 1 if values.dtype == np.uint8 else values for name, values in piece.items()}


def measure(path: Path) -> StoredFile:
    """Count the contents of a file."""
    num_rows = num_env_steps = num_episodes = 0
    for piece in read_pieces(path, "episode", "failed"):
        num_rows += len(piece["failed"])
        num_env_steps += int((~piece["failed"]).sum())
        num_episodes = max(num_episodes, int(piece["episode"].max()))
    if not num_rows:
        return StoredFile(path, 0, 0)
    with open_run_file(path, TRANSITIONS_FORMAT) as file:
        num_torn = max(int(file[TRANSITIONS.name][NUM_ROWS][()]) - num_rows, 0)
        num_copied, tasks = int(file.attrs.get("num_copied_files", 0)), np.unique(file.attrs.get(TASKS, 0)).tolist()
        return StoredFile(path, num_env_steps, num_episodes, num_torn, num_copied, tuple(tasks))


def check_complete(out: Path, files: Sequence[StoredFile], num_env_steps: int, *, has_taken: bool) -> None:
    """Raise ResultsError if the files of a run lack transitions, other than the torn rows that a power loss leaves.

    Args:
        out: Folder of the run.
        files: All its files.
        num_env_steps: Env steps that its checkpoints count.
        has_taken: Whether it began with the transitions of another run.
    """
    taken = [file for file in files if rank_of(file.path) < 0 and file.num_env_steps]
    num_stored = sum(file.num_env_steps + file.num_torn for file in files if rank_of(file.path) >= 0)
    if num_stored < num_env_steps:
        problem = f"holds {num_stored:,} of the {num_env_steps:,} env steps that the checkpoints count"
    elif len(taken) < max([has_taken, *(file.num_copied_files for file in taken)]):
        problem = "lacks transitions that were copied from learner.transitions_from"
    else:
        return
    raise ResultsError(f"{out / FOLDER}: {problem}; restore its files, or start a new run with --from {out}")


def count_env_steps(paths: Sequence[Path]) -> int:
    """Return the number of env steps in some files."""
    return sum(int((~piece["failed"]).sum()) for path in paths for piece in read_pieces(path, "failed"))


def read_all(out: Path) -> Rows:
    """Return all rows of a run; see `Run.transitions`."""
    pieces: list[Rows] = []
    num_episodes = 0
    for path in find_files(out):
        rank, first = rank_of(path), num_episodes
        for piece in read_pieces(path):
            pieces.append(piece | {"episode": first + piece["episode"], "rank": np.full_like(piece["episode"], rank)})
            num_episodes = max(num_episodes, int(pieces[-1]["episode"].max()))
    if not pieces:
        raise ResultsError(f"{out}: {NONE_STORED}")
    rows = {name: np.concatenate([piece[name] for piece in pieces]) for name in pieces[0]}
    return rows | {"transition": np.arange(1, len(rows["rank"]) + 1)}


def copy_files(paths: Sequence[Path], out: Path) -> None:
    """Copy the whole rows of another run's files to the run `out`. Order, starts and ranks stay as they are."""
    paths = [path for path in paths if count_env_steps([path])]
    for start, (_, files) in enumerate(groupby(paths, start_of)):
        for path in files:
            ending = path.stem.split("-", 2)[2]  # `rank-0003`, or a running number in copies made up to galampi 1.3.
            writer, target = None, out / FOLDER / TAKEN.replace("*", f"{start:04d}-{ending}")
            with open_run_file(path, TRANSITIONS_FORMAT) as file:
                tasks = {TASKS: file.attrs[TASKS]} if TASKS in file.attrs else {}
            for piece in read_pieces(path):
                writer = writer or TransitionWriter(target, -1, piece, 0.0, num_copied_files=len(paths), **tasks)
                writer.append(piece)
            if writer:
                writer.close()
