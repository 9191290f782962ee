"""The last episodes of the other ranks, from their files."""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from galampi.analysis.mean_returns import LastEpisodes
from galampi.errors import ResultsError
from galampi.results import RankFile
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

    def mean_with(self, own: float, num_own: int = 1) -> tuple[float, bool]:
        """Return the mean over all tasks, or else ranks, and whether all have episodes; `own` is that of `num_own`."""
        means = [ended.means() for ended in self.read().values()]
        groups = [[*each.values()] for each in means]
        if self._missing_tasks is not None:
            groups = [[each[task] for each in means if task in each] for task in self._missing_tasks]
        known = [sum(group) / len(group) for group in groups if group]
        return (num_own * own + sum(known)) / (num_own + len(known)), len(known) == len(groups)

    def read(self) -> dict[int, LastEpisodes]:
        """Return the last episodes of each other rank; they may be some seconds old."""
        if self._ended and (started_s := time.monotonic()) >= self._due_s:
            for rank, ended in self._ended.items():
                with suppress(ResultsError):  # The rank is replacing its file.
                    file = RankFile(self._out / rank_file_name(rank), rank)
                    ended.read(file.episodes, self._num_read[rank])
                    self._num_read[rank], self.num_failures[rank] = file.episodes.num_rows, file.failures.num_rows
            self._due_s = started_s + max(self._period_s, (time.monotonic() - started_s) / _MAX_READING_SHARE)
        return self._ended
