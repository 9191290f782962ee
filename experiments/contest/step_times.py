"""How long each env step of each rank takes, and when each method has taken it. Computing and messages take no time."""

from collections.abc import Callable
from pathlib import Path

import numpy as np

from galampi.gossip.topology import exponential

KINDS = ("even", "SUMO", "slow ranks")
METHODS = {
    "push-sum": {},
    "repeatable push-sum": {"gossip.repeatable": "true"},
    "allreduce": {"gossip.method": "allreduce"},
}
"""Settings of each method."""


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


def ends_s(
    method: str, durations: np.ndarray, length_after: Callable[[int], int], num_optimizer_steps: int
) -> np.ndarray:
    """Return the time at which each env step ends under one of `METHODS`, in the shape of `durations`.

    `length_after` gives the length of the rollout that begins after some env steps of each rank.
    """
    rollouts = [range(length_after(0))]
    while (first := rollouts[-1].stop) < len(durations):
        rollouts.append(range(first, first + length_after(first)))
    padded = np.pad(durations, ((0, first - len(durations)), (0, 0)))
    if method == "allreduce":
        return _ends_of_allreduce(padded, rollouts)[: len(durations)]
    if method == "repeatable push-sum":
        return _ends_of_repeatable(padded, rollouts, num_optimizer_steps)[: len(durations)]
    return durations.cumsum(0)


def _ends_of_allreduce(durations: np.ndarray, rollouts: list[range]) -> np.ndarray:
    """Return these times if all ranks wait for the slowest after each rollout."""
    ends, start = np.empty_like(durations), 0.0
    for rollout in rollouts:
        ends[rollout] = start + durations[rollout].cumsum(0)
        start = ends[rollout].max()
    return ends


def _ends_of_repeatable(durations: np.ndarray, rollouts: list[range], num_optimizer_steps: int) -> np.ndarray:
    """Return these times for `RepeatableGossip`; the optimizer steps on a rollout are spread over the next one."""
    hops = exponential(durations.shape[1]).hops
    ends, now = np.empty_like(durations), np.zeros(durations.shape[1])
    sent, emptied, k = now, dict.fromkeys(hops, now), 0
    for update, rollout in enumerate(rollouts, -1):
        for t in rollout:
            while (k - update * num_optimizer_steps) * len(rollout) < (t + 1 - rollout.start) * num_optimizer_steps:
                last_hop, hop = hops[(k - 1) % len(hops)], hops[k % len(hops)]
                if k:  # Wait for the in-peer's last message, and then for room in the out-peer's mailbox.
                    emptied[last_hop] = now = np.maximum(now, np.roll(sent, last_hop))
                sent = now = np.maximum(now, np.roll(emptied[hop], -hop))
                k += 1
            ends[t] = now = now + durations[t]
    return ends
