"""Containers for finished episodes, rollouts and their observations."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from galampi.environments.spaces.observation_encoding import Encoding
from galampi.learning.arrays import Values, beside, copy_of
from galampi.learning.networks.recurrence import Memory
from galampi.learning.networks.trunk_pass import Array
from galampi.learning.normalization.observation_moments import Statistics


@dataclass(frozen=True)
class Episode:
    """Finished episode.

    Attributes:
        episodic_return: Sum of the environment's own rewards, neither clipped nor scaled, over all lives.
        length: Env steps.
        simulator: Index of the simulator on this rank.
        numbers: Numeric entries of the `info` dict of the last step.
        is_terminated: Whether it ended by `terminated`.
    """

    episodic_return: float
    length: int
    simulator: int
    numbers: Mapping[str, float] = field(default_factory=dict)
    is_terminated: bool = False


@dataclass(frozen=True)
class Rollout:
    """T steps of B simulators, as they happened. The next rollout overwrites the arrays.

    With the flat vector on a device, the results of the network are there too.

    Attributes:
        observations: [T+1, B, ...] encoded, not normalised. The last row is the observation after the last step.
        activations: Network input [T+1, B, ...], then the other activations of the trunk, for a backward pass.
            Empty if the rollout is reused; see `RolloutPlan`.
        actions: [T, B, ...] samples of the policy's distribution.
        rewards: [T, B] float32, as the environment gave them.
        values: [T+1, B] float32, outputs of the value head.
        terminated: [T, B] bool; the episode terminated, or a life was lost.
        truncated: [T, B] bool; the episode was truncated.
        valid: [T, B] bool; False for a reset, a failure and its blow-up, and for the rows after an early end.
        masks: [T, B, choices] bool, action masks; None if all actions are allowed.
        memory: Hidden states of a recurrent policy before the first observation, and their resets in T+1 steps.
        log_probs: [T, B] float32, log pi(a) under the policy that acted; None unless the rollout is reused.
        last_observations: Last observation of each episode whose simulator reset in the same step, by t B + b.
        given: Results [T B, ...] as the environment gave them, by the names of `Step`; only for a user's objective.
        info_keys: Keys of the columns of `given["infos"]`.
        last_values: Values of the `last_observations` of truncated episodes.
        bonuses: [T, B] float32, results of the objective's `bonus`, if it has one.
        share: Fraction of the T steps that were taken; below 1 if the rollout ended early.
        uploaded: `observations` on the device of the flat vector; None if that is on the host.
    """

    observations: np.ndarray
    activations: list[Array]
    actions: np.ndarray
    rewards: np.ndarray
    values: Values
    terminated: np.ndarray
    truncated: np.ndarray
    valid: np.ndarray
    masks: np.ndarray | None = None
    memory: Memory | None = None
    log_probs: Values | None = None
    last_observations: dict[int, np.ndarray] = field(default_factory=dict)
    given: Mapping[str, np.ndarray] = field(default_factory=dict)
    info_keys: Sequence[str] = ()
    last_values: dict[int, float] = field(default_factory=dict)
    bonuses: np.ndarray | None = None
    share: float = 1.0
    uploaded: Tensor | None = None

    @property
    def next_values(self) -> Values:
        """Values [T, B] of the observations after the steps; where an episode was truncated, of its last one."""
        values = copy_of(self.values[1:])
        if last := self.last_values:
            values.reshape(-1)[beside(values, np.array([*last]))] = beside(
                values, np.array([*last.values()], np.float32)
            )
        return values

    @property
    def learnt_observations(self) -> Values:
        """`observations`, where the flat vector is."""
        return self.observations if self.uploaded is None else self.uploaded

    @property
    def num_valid(self) -> int:
        """Number of valid rows: the env steps that are learnt."""
        return int(np.count_nonzero(self.valid))


def flatten_steps[Steps: Array](array: Steps) -> Steps:
    """Return a view [T x B, ...] of an array [T, B, ...]."""
    return array.reshape((array.shape[0] * array.shape[1], *array.shape[2:]))  # type: ignore[return-value]


class Observed:
    """Observations of a rollout by row, t B + b, as the definition of the network takes them.

    Attributes:
        encoded: [(T + 1) B, ...], not normalised.
    """

    def __init__(self, rollout: Rollout, encoding: Encoding, statistics: Statistics | None, *, copies: bool) -> None:
        """Normalise by `statistics`, or else only scale. With `copies`, the result outlives the rollout."""
        rows = flatten_steps(rollout.learnt_observations)
        self.encoded: Values = copy_of(rows) if copies else rows
        self._num_envs, self._last = rollout.valid.shape[1], rollout.last_observations
        self._statistics = statistics
        self._encoding, self._given, self.info_keys = encoding, rollout.given, rollout.info_keys

    def select(self, name: str, rows: np.ndarray) -> Tensor:
        """Return some rows of a result in `Rollout.given`."""
        return torch.from_numpy(self._given[name][rows])

    def after(self, rows: np.ndarray) -> np.ndarray:
        """Return the encoded observations [N, *shape] after the actions of some rows."""
        encoded: np.ndarray = self.encoded[rows + self._num_envs]
        for k in np.flatnonzero(np.isin(rows, list(self._last))):
            encoded[k] = self._last[rows[k]]
        return encoded

    def as_given(self, encoded: np.ndarray) -> Any:
        """Return encoded observations as tensors with the units, shapes and nesting of the environment."""
        return tree_map(torch.from_numpy, self._encoding.decode(encoded))

    def as_input(self, encoded: np.ndarray) -> Tensor:
        """Return any encoded observations [N, *shape] as float32, scaled or normalised."""
        return as_input(encoded, self._encoding, self._statistics)


def as_input(encoded: np.ndarray, encoding: Encoding, statistics: Statistics | None) -> Tensor:
    """Return encoded observations [N, *shape] as float32: normalised by `statistics`, or else only scaled."""
    if statistics is None:
        return torch.from_numpy(encoded * np.float32(encoding.scale))
    result = np.empty(encoded.shape, np.float32)
    statistics.normalize(encoded.reshape(len(encoded), -1), result.reshape(len(encoded), -1))
    return torch.from_numpy(result)
