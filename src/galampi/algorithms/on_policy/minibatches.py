"""The rows of a rollout for one optimizer step: as arrays in a `Minibatch`, and in a `Batch` for an objective."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.distributions import Distribution

from galampi.learning.actions.distributions import entropy_of
from galampi.learning.arrays import Number, Values, beside, copy_of, take, to_number
from galampi.learning.networks.recurrence import Memory
from galampi.learning.networks.trunk_pass import Array
from galampi.learning.rollouts.rollout import Observed, Rollout, flatten_steps

MAX_LOG_RATIO = 20.0
"""Upper limit on the log probability ratio, so that the square of a gradient stays finite in float32."""


class Minibatch(NamedTuple):
    """Input of one optimizer step: N rows, each one step of one simulator.

    With the flat vector on a device, the results of the network are there too.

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
    advantage: Values
    target: Values
    old_value: Values
    valid: np.ndarray
    masks: np.ndarray | None
    old_log_prob: Values | None
    activations: list[Array]
    memory: Memory | None
    observed: Observed

    @property
    def num_valid(self) -> int:
        """Number of valid rows, which is the number of env steps."""
        return int(np.count_nonzero(self.valid))

    @classmethod
    def from_rollout(cls, rollout: Rollout, advantages: Values, returns: Values, observed: Observed) -> Minibatch:
        """Return all rows of a rollout, with advantages and returns [T, B]."""

        def rows(array: Values) -> Values:
            return copy_of(flatten_steps(array))

        return cls(
            rows=np.arange(rollout.valid.size),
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

    def split(self, num_parts: int, generator: torch.Generator) -> Iterator[Minibatch]:
        """Split the rows at random into minibatches without activations; for a recurrent policy, split by simulator."""
        if self.memory is None:
            shuffled = self._select(torch.randperm(len(self.valid), generator=generator).numpy(), None)
            for start, stop in pairwise(len(self.valid) * k // num_parts for k in range(num_parts + 1)):
                yield shuffled._select(slice(start, stop), None)
            return
        # A recurrent policy needs all steps of a simulator.
        state, (num_steps, num_simulators) = self.memory.state, self.memory.keeps_state.shape
        steps = torch.arange(num_steps).unsqueeze(1) * num_simulators
        for simulators in torch.randperm(num_simulators, generator=generator).tensor_split(num_parts):
            memory = Memory(take(state, simulators.numpy()), self.memory.keeps_state[:, simulators])
            yield self._select((steps + simulators).flatten().numpy(), memory)

    def _select(self, rows: np.ndarray | slice, memory: Memory | None) -> Minibatch:
        moved = rows if isinstance(rows, slice) else beside(self.advantage, rows)
        masks = None if self.masks is None else self.masks[rows]
        old_log_prob = None if self.old_log_prob is None else self.old_log_prob[moved]
        always = self.rows[rows], self.actions[rows], self.advantage[moved], self.target[moved], self.old_value[moved]
        return Minibatch(*always, self.valid[rows], masks, old_log_prob, [], memory, self.observed)


class Prediction(NamedTuple):
    """Distribution of actions, values [N] and the policy's features [N, width], all with a gradient."""

    distribution: Distribution
    values: Tensor
    features: Tensor


@dataclass(kw_only=True)
class Steps:
    """N env steps, as tensors on the CPU. Observations are computed at their first use, because images are large.

    Attributes:
        actions: [N] int64 for a Discrete space, else [N, k]; samples of the policy's distribution.
    """

    actions: Tensor
    _observed: Observed
    _rows: np.ndarray

    @cached_property
    def observations(self) -> Tensor:
        """Observations [N, *shape] as the network gets them: float32, scaled or normalised."""
        return self._observed.as_input(self._observed.encoded[self._rows])

    @cached_property
    def next_observations(self) -> Tensor:
        """Observations after the actions; at the end of an episode its last observation."""
        return self._observed.as_input(self._observed.after(self._rows))

    @cached_property
    def raw_observations(self) -> Any:
        """Observations in the environment's units: a tensor [N, ...], or dicts and tuples of tensors."""
        return self._observed.as_given(self._observed.encoded[self._rows])

    @cached_property
    def raw_next_observations(self) -> Any:
        """`next_observations` in the environment's units."""
        return self._observed.as_given(self._observed.after(self._rows))

    @cached_property
    def rewards(self) -> Tensor:
        """Rewards [N] of the environment: not scaled, not clipped, and without a bonus."""
        return self._observed.select("rewards", self._rows)

    @cached_property
    def terminated(self) -> Tensor:
        """Whether the episode has terminated, [N]; a lost life does not count."""
        return self._observed.select("terminated", self._rows)

    @cached_property
    def truncated(self) -> Tensor:
        """Whether the episode was truncated, [N]."""
        return self._observed.select("truncated", self._rows)

    @cached_property
    def infos(self) -> dict[str, Tensor]:
        """Numbers [N] of the steps' infos, for each of the objective's `info_keys`; 0 where one is missing."""
        keys = self._observed.info_keys
        return dict(zip(keys, self._observed.select("infos", self._rows).nan_to_num().T, strict=True)) if keys else {}


@dataclass(kw_only=True)
class Batch(Steps):
    """The env steps of one optimizer step, and the policy's predictions for them.

    Attributes:
        advantages: [N], normalised if the job says so.
        returns: [N], targets of the values, in the units of the learner's scaled rewards.
        old_log_probs: [N], log pi(a) under the policy that acted.
        old_values: [N], values from which the advantages were computed.
        distribution: Current distribution of actions, with the batch shape [N].
        log_probs: [N], log pi(a) under `distribution`.
        values: [N], current values.
        features: [N, width], input of the policy head.
        progress: Fraction in [0, 1] of the job's env steps that is done.
        encode: Function from a batch of the environment's own observations to a tensor like `observations`.
        predict: Function from such a tensor, and optionally masks [N, choices], to a `Prediction`. A hidden state
            starts at zero.
    """

    advantages: Tensor
    returns: Tensor
    old_log_probs: Tensor
    old_values: Tensor
    distribution: Distribution
    log_probs: Tensor
    values: Tensor
    features: Tensor
    progress: float
    encode: Callable[[Any], Tensor]
    predict: Callable[..., Prediction]
    _terms: dict[str, Number] = field(default_factory=dict)
    _valid: Tensor | None = None  # On a device the batch also has the other rows, because a graph has fixed shapes.

    @cached_property
    def ratios(self) -> Tensor:
        """Probability ratios pi(a) / pi_old(a), [N]."""
        return (self.log_probs - self.old_log_probs).clamp(max=MAX_LOG_RATIO).exp()

    @cached_property
    def entropies(self) -> Tensor:
        """Entropies [N] of `distribution`; estimates from one sample each if it has no formula for them."""
        return entropy_of(self.distribution)

    def mean(self, values: Tensor) -> Tensor:
        """Return the mean of values [N] over the env steps."""
        if self._valid is None:
            return values.mean()
        return values.where(self._valid > 0, 0).sum() / self._valid.sum()

    def record(self, /, **terms: Tensor | float) -> None:
        """Record numbers under their names, for the results and the report. A tensor counts with its mean."""
        for name, value in terms.items():
            self._terms[name] = to_number(value.detach().float().mean()) if isinstance(value, Tensor) else float(value)
