"""What rank 0 reads from the files of the other ranks: their last episodes, and the local parameters of their tasks."""

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from galampi.analysis.mean_returns import LastEpisodes
from galampi.errors import ResultsError
from galampi.learning.arrays import to_host
from galampi.learning.policy import TrainablePolicy
from galampi.results import RankFile
from galampi.results.checkpoint import load_checkpoint, save_checkpoint
from galampi.results.file_names import Entry
from galampi.results.schema import flush_period_s, rank_file_name

_MAX_READING_SHARE = 0.02
"""Maximum share of rank 0's time that it spends reading the files."""


class OtherRanks:
    """Extends a mean return of rank 0 to all ranks. Local; no other rank waits for it."""

    def __init__(self, out: Path, num_ranks: int, missing_tasks: Sequence[int] | None = None) -> None:
        """In a job with tasks, `missing_tasks` are those that rank 0 lacks."""
        self._out, self._ended = out, {rank: LastEpisodes() for rank in range(1, num_ranks)}
        self._missing_tasks, self._num_read = missing_tasks, dict.fromkeys(self._ended, 0)
        self._period_s, self._due_s = flush_period_s(num_ranks) / 2, 0.0
        self.num_failures: dict[int, int] = {}  # By rank, as of the last `read`.

    def mean_with(self, own: float, num_own: int = 1) -> float:
        """Return the mean over all tasks, or else ranks; NaN until each has an episode. `own` is that of `num_own`."""
        means = [ended.means() for ended in self.read().values()]
        groups = [[*each.values()] for each in means]
        if self._missing_tasks is not None:
            groups = [[each[task] for each in means if task in each] for task in self._missing_tasks]
        others = [sum(group) / len(group) if group else math.nan for group in groups]
        return (num_own * own + sum(others)) / (num_own + len(others))

    def read(self, *, at_once: bool = False) -> dict[int, LastEpisodes]:
        """Return the last episodes of each other rank. Without `at_once`, they may be some seconds old."""
        if (started_s := time.monotonic()) >= self._due_s or at_once:
            for rank, ended in self._ended.items():
                with suppress(ResultsError):  # The rank is replacing its file.
                    file = RankFile(self._out / rank_file_name(rank), rank)
                    ended.read(file.episodes, self._num_read[rank])
                    self._num_read[rank], self.num_failures[rank] = file.episodes.num_rows, file.failures.num_rows
            self._due_s = started_s + max(self._period_s, (time.monotonic() - started_s) / _MAX_READING_SHARE)
        return self._ended


_TIME_SHARE = 0.02
"""Share of its time that a rank spends on writing. The trunk changes, so the heads must be recent."""


class LocalFiles:
    """The files `OUT/local/task-K.h5`. Rank K has task K, and keeps replacing that file. Local."""

    def __init__(self, out: Path, policy: TrainablePolicy, rank: int) -> None:
        self._z, self._indices = policy.z, policy.local_indices
        num_tasks = len(policy.job.environment.tasks) * bool(len(self._indices))
        self._paths = {task: out / Entry.LOCAL / f"task-{task:04d}.h5" for task in range(1, num_tasks)}
        self._own, self._due_s = self._paths.get(rank), 0.0

    def _read_own(self) -> np.ndarray:
        return to_host(self._z[self._indices])

    def write(self, *, if_due: bool = False) -> None:
        """Write the local parameters of this rank, if rank 0 needs them."""
        if self._own and not (if_due and time.monotonic() < self._due_s):
            started_s = time.monotonic()
            save_checkpoint(self._own, {"values": self._read_own()})
            self._due_s = started_s + (time.monotonic() - started_s) / _TIME_SHARE

    def read(self) -> dict[str, np.ndarray]:
        """Return on rank 0 the `indices` [L] of local parameters, if any, and their newest `values` [tasks, L]."""
        values = np.tile(self._read_own(), (1 + len(self._paths), 1))
        for task, path in self._paths.items():
            with suppress(ResultsError):  # Before its first update, a rank has the same values as this one.
                values[task] = load_checkpoint(path)["values"]
        return {"indices": self._indices, "values": values} if len(self._indices) else {}
