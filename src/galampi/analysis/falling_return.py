"""Finds out whether the return of a run clearly falls."""

from collections.abc import Iterable, Mapping

import numpy as np

from galampi.analysis.chance import is_higher
from galampi.runtime.format_return import format_return

_MAX_BLOCKS, _MIN_BLOCK_EPISODES = 5, 8
_RISK = 1e-4
"""Risk of the test for a fall. It is small, because the best of several blocks is a lucky one."""


@np.errstate(all="ignore")
def describe_fall(ranks: Iterable[Mapping[str, np.ndarray]]) -> str:
    """Return a line on the fall, or ''. Each rank gives the columns `simulator` and `return` of its episodes.

    Episodes are compared in blocks by their order in each simulator, not by time, because short episodes end first.
    A simulator's first episode is left out: it may be recorded only because it was short. The last block must lie below
    the best by more than the spread of episodes, and have lost at least half of the gain since the start.
    """
    series = [rank["return"][rank["simulator"] == i][1:] for rank in ranks for i in np.unique(rank["simulator"])]
    lengths = [len(each) for each in series] or [0]
    num_blocks = min(_MAX_BLOCKS, sum(lengths) // _MIN_BLOCK_EPISODES, int(np.median(lengths)))
    if num_blocks < 2:
        return ""
    series = [each for each in series if len(each) >= num_blocks]
    *earlier, last = np.hstack([_split(each, num_blocks) for each in series])
    best = max(earlier, key=np.mean)
    start = np.concatenate([each[: -(-_MIN_BLOCK_EPISODES // len(series))] for each in series]).mean()
    spread = np.sqrt((best.var(ddof=1) + last.var(ddof=1)) / 2)
    before, now = format_return(best.mean()), format_return(last.mean())
    is_large = before != now and best.mean() - last.mean() > max(spread, (best.mean() - start) / 2)
    has_fallen = is_large and is_higher(best, last, _RISK)
    return f"the return has fallen from {before} to {now}" if has_fallen else ""


def _split(returns: np.ndarray, num_blocks: int) -> np.ndarray:
    """Return blocks [num_blocks, size] that begin with the first return, and end with the last."""
    size = len(returns) // num_blocks
    return np.asarray(returns[np.linspace(0, len(returns) - size, num_blocks).astype(int)[:, None] + np.arange(size)])
