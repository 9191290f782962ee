"""Sums of the ranks' counters, such as env steps, at any job time."""

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
_MAX_INTERPOLATED = 20_000


def sum_counters(ranks: Iterable[Mapping[str, NDArray[Any]]], column: str, at_s: Floats) -> Floats:
    """Return the sum of a counter in the updates of some ranks at ascending job times, [M]. Counters begin at 0.

    At most 20,000 moments are computed rank by rank, and any others are interpolated between them, so that
    the work does not grow with ranks times episodes.
    """
    is_long = len(at_s) > _MAX_INTERPOLATED
    computed = at_s[np.linspace(0, len(at_s) - 1, _MAX_INTERPOLATED).astype(np.int64)] if is_long else at_s
    counts = [np.interp(computed, np.append(0, rows["time_s"]), np.append(0, rows[column])) for rows in ranks]
    sums: Floats = np.sum(counts, axis=0)
    return np.interp(at_s, computed, sums) if is_long else sums
