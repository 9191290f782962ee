"""The transitions of a learner that keeps them, `OUT/transitions/`: a file for each rank and each start of the job.

No later start changes a file, so a kill can cost only the rows that were not flushed yet.
"""

import heapq
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from galampi.errors import ResultsError
from galampi.results.atomic_files import open_run_file
from galampi.results.schema import NUM_ROWS, TRANSITIONS, TRANSITIONS_FORMAT
from galampi.results.table import TableWriter, check_num_rows, read_column
from galampi.results.table_file import TableFile

FOLDER = "transitions"
TAKEN = "from-*.h5"
"""Names of the files with transitions of another run. They sort before the run's own, which are newer."""
NONE_STORED = "holds no transitions; only the replay learner and learners of your own store them"
_PIECE_ROWS = 4096
"""Number of rows that are read at once."""

Rows = dict[str, NDArray[Any]]


class TransitionWriter(TableFile):
    """A new file of transitions. It numbers rows and episodes, and flushes by itself."""

    def __init__(self, path: Path, rank: int, first: Mapping[str, NDArray[Any]], period_s: float) -> None:
        """Create a file for rows with the shapes of `first`. A flush is due `period_s` after the last one."""
        super().__init__(path)
        path.parent.mkdir(exist_ok=True)
        widths = {column.name: first[column.name].shape[1] for column in TRANSITIONS if column.per_component}
        with self._create(TRANSITIONS_FORMAT, {"rank": rank}):
            self._table = self._tables[TRANSITIONS.name] = TableWriter(self._file, TRANSITIONS, widths=widths)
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
        """Flush, and wait for the disk, so that the rows also survive the loss of this node."""
        if self._table.rows:
            self.flush()
            self.sync()
        self._due_s = time.monotonic() + self._period_s


def new_path(out: Path, start: int, rank: int) -> Path:
    """Return an unused path for the transitions of a rank, after `start` resumes."""
    paths = (out / FOLDER / f"start-{number:04d}-rank-{rank:04d}.h5" for number in count(start))
    return next(path for path in paths if not path.exists())


def find_files(out: Path, rank: int | None = None) -> list[Path]:
    """Return the files of one rank, or all files of a run, the oldest first."""
    own = (out / FOLDER).glob("start-*-rank-*.h5" if rank is None else f"start-*-rank-{rank:04d}.h5")
    return sorted([*own, *((out / FOLDER).glob(TAKEN) if rank is None else [])])


def read_pieces(path: Path, *names: str) -> Iterator[Rows]:
    """Yield some columns of a file, or all, a few thousand rows at a time. Raise ResultsError if it is damaged."""
    columns = [column for column in TRANSITIONS if column.name in names or not names]
    with open_run_file(path, TRANSITIONS_FORMAT) as file:
        group = file[TRANSITIONS.name]
        check_num_rows(group[TRANSITIONS.scale], num_rows := int(group[NUM_ROWS][()]))
        for start in range(0, num_rows, _PIECE_ROWS):
            rows = slice(start, min(start + _PIECE_ROWS, num_rows))
            piece = {each.name: read_column(group, each, rows) for each in columns}
            yield {name: values == 1 if values.dtype == np.uint8 else values for name, values in piece.items()}


def count_env_steps(paths: Sequence[Path]) -> int:
    """Return the number of env steps in some files."""
    return sum(int((~piece["failed"]).sum()) for path in paths for piece in read_pieces(path, "failed"))


def read_all(out: Path) -> Rows:
    """Return all rows of a run; see `Run.transitions`."""
    pieces: list[Rows] = []
    num_episodes = 0
    for path in find_files(out):
        rank, first = -1 if path.match(TAKEN) else int(path.stem.rpartition("-")[2]), num_episodes
        for piece in read_pieces(path):
            pieces.append(piece | {"episode": first + piece["episode"], "rank": np.full_like(piece["episode"], rank)})
            num_episodes = max(num_episodes, int(pieces[-1]["episode"].max()))
    if not pieces:
        raise ResultsError(f"{out}: {NONE_STORED}")
    rows = {name: np.concatenate([piece[name] for piece in pieces]) for name in pieces[0]}
    return rows | {"transition": np.arange(1, len(rows["rank"]) + 1)}


def deal_episodes(paths: Sequence[Path], num_ranks: int) -> list[NDArray[np.int64]]:
    """Give each episode to the rank with the fewest rows so far; return for each file the ranks by episode number."""
    loads, owners = [(0, rank) for rank in range(num_ranks)], []
    for path in paths:
        lengths = np.bincount(np.concatenate([[0], *(piece["episode"] for piece in read_pieces(path, "episode"))]))
        ranks = np.full(len(lengths), -1)
        for episode in range(1, len(lengths)):
            load, ranks[episode] = loads[0]
            heapq.heapreplace(loads, (load + int(lengths[episode]), int(ranks[episode])))
        owners.append(ranks)
    return owners


def copy_files(source: Path, out: Path) -> None:
    """Copy the committed rows of the run `source` to the run `out`, as taken transitions."""
    for number, path in enumerate(find_files(source)):
        writer = None
        for piece in read_pieces(path):
            writer = writer or TransitionWriter(out / FOLDER / TAKEN.replace("*", f"{number:06d}"), -1, piece, 0.0)
            writer.append(piece)
        if writer:
            writer.close()
