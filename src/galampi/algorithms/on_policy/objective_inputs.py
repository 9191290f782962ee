"""The arguments of an objective. All tensors are on the CPU, and have one row for each env step."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.distributions import Distribution

from galampi.learning.actions.distributions import entropy_of
from galampi.learning.rollouts.rollout import Observed

MAX_LOG_RATIO = 20.0
"""Upper limit on the log probability ratio, so that the square of a gradient stays finite in float32."""


class Prediction(NamedTuple):
    """Distribution of actions, values [N] and the policy's features [N, width], all with a gradient."""

    distribution: Distribution
    values: Tensor
    features: Tensor


@dataclass(kw_only=True)
class Steps:
    """N env steps. Observations are computed at their first use, because images are large.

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
    _terms: dict[str, float] = field(default_factory=dict)

    @cached_property
    def ratios(self) -> Tensor:
        """Probability ratios pi(a) / pi_old(a), [N]."""
        return (self.log_probs - self.old_log_probs).clamp(max=MAX_LOG_RATIO).exp()

    @cached_property
    def entropies(self) -> Tensor:
        """Entropies [N] of `distribution`; estimates from one sample each if it has no formula for them."""
        return entropy_of(self.distribution)

    def record(self, /, **terms: Tensor | float) -> None:
        """Record numbers under their names, for the results and the report. A tensor counts with its mean."""
        for name, value in terms.items():
            self._terms[name] = float(value.detach().float().mean() if isinstance(value, Tensor) else value)
