"""Count-sketches: a few numbers from which the distances between the parameters of ranks are estimated.

The hash is a pure function of the index and of constants that never change, so that sketches made by
different ranks, runs and versions can be compared.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from galampi.errors import require_choice

HASH = "splitmix64(index + 0x67616c616d7069): bucket = (hash >> 32) * size >> 32, sign = -1 if hash & 1 else 1"
"""The hash as the files state it."""

_KEY = np.uint64(0x67616C616D7069)


class Sketch:
    """A count-sketch of vectors of one length (Charikar, Chen, Farach-Colton, 2002, with a single row).

    Every index i has a bucket h(i) and a sign s(i), and component b of the sketch is

        S(z)[b] = sum over i with h(i) = b of s(i) z[i].

    S is linear, so S(z) - S(z') is the sketch of z - z'. For d = z - z' the squared norm of S(d) has mean
    ||d||^2 and variance 2 / size * (||d||_2^4 - ||d||_4^4) over random h and s: all products of two different
    components vanish in the mean unless they are paired with themselves, and two indices share a bucket with
    probability 1 / size. The norm of S(d) therefore is the norm of d with a relative standard error of at
    most about

        sqrt(2 / size) / 2 = 1 / sqrt(2 size)        (2.2 % at size 1024)

    for any d whose mass is spread over many more than one component, as that of parameters is. Sketches are
    stored in float32, as parameters are: distances below 1e-6 ||z|| are rounding.
    """

    def __init__(self, size: int, num_parameters: int) -> None:
        """Compute bucket and sign of every index, for sketches of `size` components and vectors of length P."""
        self.size = size
        self.num_parameters = num_parameters
        hashes = _splitmix64(np.arange(num_parameters, dtype=np.uint64) + _KEY)
        buckets = (hashes >> np.uint64(32)) * np.uint64(size) >> np.uint64(32)
        # Sums of positive and of negative terms are taken apart: one pass over z, no signed copy of it.
        self._slots = (buckets + np.uint64(size) * (hashes & np.uint64(1))).astype(np.int64)

    def __call__(self, z: NDArray[np.floating]) -> NDArray[np.float64]:
        """Return the sketch, `[size]`, of one vector, `[P]` float32 or float64, summed in float64."""
        sums = np.asarray(np.bincount(self._slots, weights=z, minlength=2 * self.size), np.float64)
        return sums[: self.size] - sums[self.size :]


def relative_error(size: int) -> float:
    """Relative standard error of a distance between two sketches of some size, 1 / sqrt(2 size)."""
    return 1 / math.sqrt(2 * size)


def _splitmix64(state: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Mix the bits of each state (Steele, Lea, Flood, "Fast splittable pseudorandom ...", OOPSLA 2014)."""
    state = state + np.uint64(0x9E3779B97F4A7C15)
    state = (state ^ (state >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    state = (state ^ (state >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return state ^ (state >> np.uint64(31))


Sketches = Mapping[str, NDArray[Any]]
"""Sketches of one rank: column name to array."""


@dataclass(frozen=True, eq=False)
class ConsensusDistance:
    """Distances between the parameters of the ranks, estimated from sketches."""

    at: NDArray[Any]  # [M]: job time in seconds, or number of the update, of each moment.
    times_s: NDArray[np.float64]  # [M]: job time of rank 0 at each moment.
    to_mean: NDArray[np.float64]  # [M, N]: distance of every rank's z to the (unweighted) mean over the ranks.
    norm: NDArray[np.float64]  # [M, N]: norm of every rank's z, to compare with.
    # [N, N]: distance between every two ranks, mean over the last half of the moments; [0, 0] without `pairs`.
    between: NDArray[np.float64]
    updates: NDArray[np.int64]  # [M, N]: update after which each rank was sketched.
    apart_s: NDArray[np.float64]  # [M]: seconds between the first and the last of the sketches that were compared.
    relative_error: float  # Relative standard error of the distances and norms.

    @property
    def relative(self) -> NDArray[np.float64]:
        """`[M, N]`: distance of every rank to the mean, over the norm of a rank's z (mean over the ranks)."""
        return np.asarray(self.to_mean / self.norm.mean(axis=1, keepdims=True))


@np.errstate(all="ignore")  # Parameters that have diverged give NaN, also where a notebook raises on it.
def consensus_distance(
    tables: Sequence[Sketches], align: Literal["time", "update"], *, pairs: bool = True
) -> ConsensusDistance:
    """Estimate the distance of each rank's parameters to the mean of all; see `Run.consensus_distance`.

    `tables` are the sketches of every rank, at least one each, all of one size.
    """
    columns = {"time": "time_s", "update": "update"}
    column = columns[require_choice("align", align, columns)]
    positions = [table[column] for table in tables]
    at = _common_stretch(positions) if align == "time" else reduce(np.intersect1d, positions)
    rows = np.stack([_nearest(each, at) for each in positions], axis=1)
    to_mean = np.empty((len(at), len(tables)))
    norm = np.empty_like(to_mean)
    between = np.zeros((len(tables), len(tables)) if pairs else (0, 0))
    values, updates, times_s = (
        np.stack([table[name][chosen] for table, chosen in zip(tables, rows.T, strict=True)], axis=1)
        for name in ("value", "update", "time_s")
    )
    for row, sketches in enumerate(map(np.float64, values)):
        differences = sketches - sketches.mean(axis=0)
        to_mean[row] = np.linalg.norm(differences, axis=1)
        norm[row] = np.linalg.norm(sketches, axis=1)
        if pairs and row >= len(at) // 2:
            squares, products = to_mean[row] ** 2, differences @ differences.T
            between += np.sqrt(np.maximum(squares[:, None] + squares - 2 * products, 0))
    between /= max(1, len(at) - len(at) // 2)
    np.fill_diagonal(between, 0)
    apart_s, error = np.ptp(times_s, axis=1), relative_error(values.shape[2])
    return ConsensusDistance(at, times_s[:, 0], to_mean, norm, between, updates, apart_s, error)


def _common_stretch(times_s: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Return the times of rank 0's sketches that lie within the sketches of every rank."""
    # A rank that began late or fell silent has no sketches at the others' first or last ones.
    begin, end = max(each[0] for each in times_s), min(each[-1] for each in times_s)
    # Sketches of the same moment are less than half a period apart.
    periods = np.concatenate([np.diff(each) for each in times_s])
    if len(periods) and begin - end > np.median(periods) / 2:
        return times_s[0][:0]
    first, last = (_nearest(times_s[0], moment) for moment in (begin, end))
    return times_s[0][first : last + 1]


def _nearest(positions: NDArray[Any], at: NDArray[Any]) -> NDArray[np.int64]:
    """Return for each value of `at` the index of the nearest position; positions ascend."""
    midpoints = (positions[:-1] + positions[1:]) / 2
    return np.searchsorted(midpoints, at)
