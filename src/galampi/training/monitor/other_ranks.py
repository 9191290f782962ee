"""Mean returns of the other ranks, from their files, for jobs whose simulators differ by their number."""

import math
import time
from contextlib import suppress
from pathlib import Path

from galampi.analysis.mean_returns import WINDOW_EPISODES, mean_of_last_100
from galampi.errors import ResultsError
from galampi.results import RankFile, flush_period_s
from galampi.results.schema import rank_file_name

_MAX_READING_SHARE = 0.02
"""Maximum share of rank 0's time that it spends reading the files."""


class OtherRanks:
    """Extends a mean return of rank 0 to all ranks. Local; no other rank waits for it."""

    def __init__(self, out: Path, num_ranks: int) -> None:
        self._out, self._means = out, dict.fromkeys(range(1, num_ranks), math.nan)
        self._period_s, self._due_s = flush_period_s(num_ranks) / 2, 0.0

    def mean_with(self, own: float) -> tuple[float, bool]:
        """Return the mean of `own` and the other ranks' last returns, and whether every rank has written some."""
        if self._means and (started_s := time.monotonic()) >= self._due_s:
            for rank in self._means:
                with suppress(ResultsError):  # The rank is replacing its file.
                    episodes = RankFile(self._out / rank_file_name(rank), rank).episodes
                    self._means[rank] = mean_of_last_100(episodes.read("return", start=-WINDOW_EPISODES)["return"])
            self._due_s = started_s + max(self._period_s, (time.monotonic() - started_s) / _MAX_READING_SHARE)
        known = [each for each in self._means.values() if not math.isnan(each)]
        return (own + sum(known)) / (1 + len(known)), len(known) == len(self._means)
