"""How long each env step of each rank takes, and when each method has taken it. Computing and messages take no time."""

from collections.abc import Callable
from pathlib import Path

import numpy as np

KINDS = ("even", "SUMO", "slow ranks")
METHODS = ("push-sum", "allreduce")


def durations_s(kind: str, seed: int, num_ranks: int, num_steps: int) -> np.ndarray:
    """Return the time of each env step of each rank, [num_steps, num_ranks]; a usual rank takes 1 s on average."""
    generator = np.random.default_rng(seed)
    if kind == "even":
        return np.ones((num_steps, num_ranks))
    if kind == "SUMO":
        recorded = np.loadtxt(Path(__file__).with_name("sumo_ms.txt"))
        recorded[1] += recorded[0]  # A reset counts as a part of the step after it.
        steps = recorded[1:].T.ravel()
        # Ranks begin their episodes together, as in the job, so most of their long steps coincide.
        starts = (len(recorded) - 1) * generator.integers(recorded.shape[1], size=num_ranks)
        indices = np.arange(num_steps)[:, None] + starts
        return np.asarray(steps.take(indices, mode="wrap") / steps.mean())
    if kind == "slow ranks":
        slowness = np.where(np.arange(num_ranks) % 16 == 15, 3, 1)
        return np.asarray(generator.lognormal(-0.5, 1, (num_steps, num_ranks)) * slowness)
    raise ValueError(f"times are {kind!r}; must be one of {KINDS}")


def ends_s(method: str, durations: np.ndarray, length_after: Callable[[int], int]) -> np.ndarray:
    """Return the time at which each env step ends under one of `METHODS`, in the shape of `durations`.

    `length_after` gives the length of the rollout that begins after some env steps of each rank.
    """
    if method == "push-sum":
        return durations.cumsum(0)
    ends, first, start_s = np.empty_like(durations), 0, 0.0
    while first < len(durations):
        rollout = slice(first, first + length_after(first))
        ends[rollout] = start_s + durations[rollout].cumsum(0)
        first, start_s = rollout.stop, ends[rollout].max()  # All ranks wait for the slowest.
    return ends
