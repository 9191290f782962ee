"""Containers for finished episodes, rollouts and minibatches."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch

from galampi.learning.networks.parameters import Array
from galampi.learning.networks.recurrence import Memory


@dataclass(frozen=True)
class Episode:
    """Finished episode.

    Attributes:
        episodic_return: Sum of the environment's own rewards, neither clipped nor scaled, over all lives.
        length: Env steps.
        simulator: Index of the simulator on this rank.
        numbers: Numeric entries of the `info` dict of the last step.
    """

    episodic_return: float
    length: int
    simulator: int
    numbers: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Rollout:
    """T steps of B simulators. The next rollout overwrites the arrays.

    Attributes:
        observations: [T+1, B, ...] encoded, not normalised. The last row is the observation after the last step.
        activations: Network input [T+1, B, ...], then the other activations of the trunk, for A2C's backward pass.
            Empty for PPO.
        actions: [T, B] or [T, B, k] int64, or [T, B, k] float32.
        rewards: [T, B] float32, scaled and clipped for the learner. If a simulator resets in the step that truncates
            its episode, that step's reward includes gamma V(last observation).
        values: [T+1, B] float32.
        terminated: [T, B] bool; the return ends, because the episode terminated, a life was lost, or the reward
            holds the bootstrap value.
        truncated: [T, B] bool; the episode was truncated.
        valid: [T, B] bool; False for a row that only reset a simulator.
        masks: [T, B, choices] bool, action masks; None if all actions are allowed.
        memory: Hidden states of a recurrent policy before the first observation, and their resets in T+1 steps.
        log_probs: [T, B] float32, log pi(a) under the policy that acted; None with one optimizer step per update.
    """

    observations: np.ndarray
    activations: list[Array]
    actions: np.ndarray
    rewards: np.ndarray
    values: np.ndarray
    terminated: np.ndarray
    truncated: np.ndarray
    valid: np.ndarray
    masks: np.ndarray | None = None
    memory: Memory | None = None
    log_probs: np.ndarray | None = None

    @property
    def num_valid(self) -> int:
        """Number of valid rows, which is the number of env steps."""
        return int(np.count_nonzero(self.valid))


def flatten_steps(array: Array) -> Array:
    """Return a view [T x B, ...] of an array [T, B, ...]."""
    return array.reshape(array.shape[0] * array.shape[1], *array.shape[2:])


class Minibatch(NamedTuple):
    """Input of one optimizer step: N rows, each one step of one simulator.

    Attributes:
        activations, actions, masks: As in a rollout, [N, ...] each.
        advantage: [N] float32.
        target: [N] float32, returns that the value function learns.
        valid: [N] float32, 0 for a row that only reset a simulator; its other numbers are arbitrary but finite.
        old_log_prob: [N] float32, log pi(a) under the policy that acted; None with one optimizer step per update.
        memory: Memory of a recurrent policy for these rows.
    """

    activations: list[Array]
    actions: np.ndarray
    masks: np.ndarray | None
    advantage: np.ndarray
    target: np.ndarray
    valid: np.ndarray
    old_log_prob: np.ndarray | None = None
    memory: Memory | None = None

    @property
    def num_valid(self) -> int:
        """Number of valid rows, which is the number of env steps."""
        return int(np.count_nonzero(self.valid))

    @classmethod
    def from_rollout(cls, rollout: Rollout, advantages: np.ndarray) -> "Minibatch":
        """Return all rows of a rollout, with advantages [T, B]."""

        def rows(array: np.ndarray) -> np.ndarray:
            return np.array(flatten_steps(array))

        return cls(
            activations=[flatten_steps(layer[:-1]) for layer in rollout.activations],
            actions=rows(rollout.actions),
            masks=rows(rollout.masks) if rollout.masks is not None else None,
            advantage=rows(advantages),
            target=rows(advantages + rollout.values[:-1]),
            valid=rows(rollout.valid.astype(np.float32)),
            old_log_prob=rows(rollout.log_probs) if rollout.log_probs is not None else None,
            memory=rollout.memory.copy(len(advantages)) if rollout.memory is not None else None,
        )

    def split(self, num_parts: int, generator: torch.Generator) -> Iterator[tuple[np.ndarray, "Minibatch"]]:
        """Split the rows at random into `num_parts` minibatches; for a recurrent policy, split by simulator.

        Yield the indices of the rows of each minibatch, and the minibatch without activations.
        """
        if self.memory is None:
            rows = torch.randperm(len(self.valid), generator=generator).numpy()
            shuffled = self._select(rows, None)
            for start, stop in pairwise(len(rows) * k // num_parts for k in range(num_parts + 1)):
                arrays: list[Any] = [None if each is None else each[start:stop] for each in shuffled[1:-1]]
                yield rows[start:stop], Minibatch._make([[], *arrays, None])
            return
        # A recurrent policy needs all steps of a simulator.
        num_steps, num_simulators = self.memory.keeps_state.shape
        steps = torch.arange(num_steps).unsqueeze(1) * num_simulators
        for simulators in torch.randperm(num_simulators, generator=generator).tensor_split(num_parts):
            rows = (steps + simulators).flatten().numpy()
            yield (
                rows,
                self._select(rows, Memory(self.memory.state[simulators], self.memory.keeps_state[:, simulators])),
            )

    def _select(self, rows: np.ndarray, memory: Memory | None) -> "Minibatch":
        arrays: list[Any] = [each.take(rows, 0) if isinstance(each, np.ndarray) else None for each in self[1:-1]]
        return Minibatch._make([[], *arrays, memory])
