"""Minibatches: the rows of a rollout for one optimizer step."""

from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch

from galampi.learning.networks.recurrence import Memory
from galampi.learning.networks.trunk_pass import Array
from galampi.learning.rollouts.rollout import Observed, Rollout, flatten_steps


class Minibatch(NamedTuple):
    """Input of one optimizer step: N rows, each one step of one simulator.

    Attributes:
        rows: [N] indices in the rollout, t B + b.
        actions, masks, activations: As in a rollout, [N, ...] each.
        advantage: [N] float32.
        target: [N] float32, returns that the value function learns.
        old_value: [N] float32, values from which advantages and returns were computed.
        valid: [N] float32, 0 for a row that only reset a simulator; its other numbers are arbitrary but finite.
        old_log_prob: [N] float32, log pi(a) under the policy that acted; None with one optimizer step per update.
        memory: Hidden state of a recurrent policy for these rows.
        observed: Observations of the whole rollout.
    """

    rows: np.ndarray
    actions: np.ndarray
    advantage: np.ndarray
    target: np.ndarray
    old_value: np.ndarray
    valid: np.ndarray
    masks: np.ndarray | None
    old_log_prob: np.ndarray | None
    activations: list[Array]
    memory: Memory | None
    observed: Observed

    @property
    def num_valid(self) -> int:
        """Number of valid rows, which is the number of env steps."""
        return int(np.count_nonzero(self.valid))

    @classmethod
    def from_rollout(
        cls, rollout: Rollout, advantages: np.ndarray, returns: np.ndarray, observed: Observed
    ) -> "Minibatch":
        """Return all rows of a rollout, with advantages and returns [T, B]."""

        def rows(array: np.ndarray) -> np.ndarray:
            return np.array(flatten_steps(array))

        return cls(
            rows=np.arange(advantages.size),
            actions=rows(rollout.actions),
            advantage=rows(advantages),
            target=rows(returns),
            old_value=rows(rollout.values[:-1]),
            valid=rows(rollout.valid.astype(np.float32)),
            masks=rows(rollout.masks) if rollout.masks is not None else None,
            old_log_prob=rows(rollout.log_probs) if rollout.log_probs is not None else None,
            activations=[flatten_steps(layer[:-1]) for layer in rollout.activations],
            memory=rollout.memory.copy(len(advantages)) if rollout.memory is not None else None,
            observed=observed,
        )

    def split(self, num_parts: int, generator: torch.Generator) -> Iterator["Minibatch"]:
        """Split the rows at random into minibatches without activations; for a recurrent policy, split by simulator."""
        if self.memory is None:
            shuffled = self._select(torch.randperm(len(self.valid), generator=generator).numpy(), None)
            for start, stop in pairwise(len(self.valid) * k // num_parts for k in range(num_parts + 1)):
                yield shuffled._select(slice(start, stop), None)
            return
        # A recurrent policy needs all steps of a simulator.
        num_steps, num_simulators = self.memory.keeps_state.shape
        steps = torch.arange(num_steps).unsqueeze(1) * num_simulators
        for simulators in torch.randperm(num_simulators, generator=generator).tensor_split(num_parts):
            memory = Memory(self.memory.state[simulators], self.memory.keeps_state[:, simulators])
            yield self._select((steps + simulators).flatten().numpy(), memory)

    def _select(self, rows: np.ndarray | slice, memory: Memory | None) -> "Minibatch":
        masks = None if self.masks is None else self.masks[rows]
        old_log_prob = None if self.old_log_prob is None else self.old_log_prob[rows]
        always = self.rows[rows], self.actions[rows], self.advantage[rows], self.target[rows], self.old_value[rows]
        return Minibatch(*always, self.valid[rows], masks, old_log_prob, [], memory, self.observed)
