"""The last episodes of the other ranks, from their files."""

import time
from contextlib import suppress
from pathlib import Path

from galampi.analysis.mean_returns import mean_of_last_100, read_last_100, returns_by_time
from galampi.errors import ResultsError
from galampi.results import RankFile
from galampi.results.schema import flush_period_s, rank_file_name

_MAX_READING_SHARE = 0.02
"""Maximum share of rank 0's time that it spends reading the files."""


class OtherRanks:
    """Extends a mean return of rank 0 to all ranks. Local; no other rank waits for it."""

    def __init__(self, out: Path, num_ranks: int) -> None:
        self._out, self._ended = out, {rank: list[tuple[float, float]]() for rank in range(1, num_ranks)}
        self._period_s, self._due_s = flush_period_s(num_ranks) / 2, 0.0
        self.num_failures: dict[int, int] = {}  # By rank, as of the last `read`.

    def mean_with(self, own: float) -> tuple[float, bool]:
        """Return the mean of `own` and the other ranks' last returns, and whether every rank has written some."""
        known = [mean_of_last_100(returns_by_time(ended)) for ended in self.read() if ended]
        return (own + sum(known)) / (1 + len(known)), len(known) == len(self._ended)

    def read(self) -> list[list[tuple[float, float]]]:
        """Return job time and return of each other rank's last 100 episodes; they may be some seconds old."""
        if self._ended and (started_s := time.monotonic()) >= self._due_s:
            for rank in self._ended:
                with suppress(ResultsError):  # The rank is replacing its file.
                    file = RankFile(self._out / rank_file_name(rank), rank)
                    self._ended[rank], self.num_failures[rank] = read_last_100(file), file.failures.num_rows
            self._due_s = started_s + max(self._period_s, (time.monotonic() - started_s) / _MAX_READING_SHARE)
        return list(self._ended.values())
