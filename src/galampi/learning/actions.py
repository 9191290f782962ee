"""Distribution of actions, given the outputs of the policy head."""

import math
from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi.environments.action_encoding import Actuation
from galampi.learning.likelihood import Likelihood, likelihood

_MIN_STD_IN_LEARNING_RATES = 5.0
"""Minimum standard deviation of continuous actions, as a multiple of the learning rate.

At about 3, optimizer steps throw the means beyond the bounds, and training collapses.
"""


def masked(outputs: np.ndarray, mask: np.ndarray | None) -> np.ndarray:
    """Apply an action mask [N, n] to logits [N, n]: choices that are False get probability 0.

    If a mask forbids all choices, they are equally probable. A mask of None allows all.
    """
    # With -inf, the entropy would contain 0 * inf.
    return outputs if mask is None else np.where(mask, outputs, np.finfo(outputs.dtype).min)


class ActionDistribution:
    """Distribution of actions with d discrete and k continuous components, all independent.

    A discrete component is categorical, with outputs of the policy head as logits. A continuous one is normal: its mean
    is an output, and its log standard deviation a parameter that does not depend on the observation. `Actuation`
    converts the components to an action of the environment.

    Attributes:
        num_outputs: Number of logits, plus k.
        num_continuous: k.
    """

    def __init__(self, space: gym.Space[Any], *, is_scaled: bool = True) -> None:
        """Describe the actions of a space, as `Actuation` converts them; raise UserError if it is not supported."""
        actuation = Actuation(space, is_scaled=is_scaled)
        are_scaled = [each for part in actuation.parts if part.is_continuous for each in part.is_scaled]
        self._max_useful_log_std = np.where(are_scaled, 0, np.inf).astype(np.float32)
        self._is_discrete, self._start = not actuation.shape, int(actuation.min_values.flat[0])
        self._dtype, self._sizes = actuation.dtype, actuation.sizes[actuation.sizes > 0]
        self._num_logits, self.num_continuous = int(self._sizes.sum()), actuation.sizes.size - self._sizes.size
        self.num_outputs = self._num_logits + self.num_continuous

    def noise(self, shape: tuple[int, ...], generator: torch.Generator) -> np.ndarray:
        """Draw noise [*shape, outputs]: Gumbel noise, -log E with E ~ Exp(1), for logits; normal noise for means."""
        gumbel = -torch.empty(*shape, self._num_logits).exponential_(generator=generator).log_()
        return torch.cat([gumbel, torch.randn(*shape, self.num_continuous, generator=generator)], -1).numpy()

    def sample(self, outputs: np.ndarray, log_std: np.ndarray, noise: np.ndarray) -> np.ndarray:
        """Sample actions for outputs [N, outputs] and `log_std` [k], using the result of `noise` [N, outputs]."""
        if self.num_continuous:
            noise = noise * np.exp(np.pad(log_std, (self._num_logits, 0)) if self._num_logits else log_std)
        return self.mode(outputs + noise)

    def mode(self, outputs: np.ndarray) -> np.ndarray:
        """Return the most probable actions: [N] for a Discrete space, else [N, d + k]."""
        if self._is_discrete:
            return np.asarray(outputs.argmax(1) + self._start)
        if not self._num_logits:
            return outputs
        *logits, means = np.split(outputs, self._sizes.cumsum(), 1)
        return np.column_stack([*(each.argmax(1) for each in logits), means]).astype(self._dtype)

    def likelihood(self, outputs: np.ndarray, log_std: np.ndarray, actions: np.ndarray) -> Likelihood:
        """Return the likelihood of N actions, for outputs [N, outputs] and log standard deviations [k] or [N, k].

        For actions scaled to [-1, 1], the entropy has no gradient where the standard deviation exceeds 1. A wider
        distribution only has more of its actions clipped to the bounds, so an entropy bonus would widen it without end.
        """
        numbers = (actions - self._start if self._start else actions).astype(np.float32).reshape(len(actions), -1)
        log_std = log_std if log_std.ndim == 2 else log_std[None]
        return likelihood(outputs, log_std, self._max_useful_log_std, numbers, self._sizes)

    def clamp_log_std(self, log_std: np.ndarray, learning_rate: float) -> None:
        """Clamp `log_std` [k] from below, in place; the minimum depends on the learning rate.

        Adam and RMSprop move the means by a multiple of the learning rate, however narrow the distribution is. Once a
        step exceeds the standard deviation, the means drift beyond the action bounds. There all actions are clipped to
        the same value, so no gradient brings the means back.
        """
        if self.num_continuous and learning_rate > 0:
            np.maximum(log_std, min(math.log(_MIN_STD_IN_LEARNING_RATES * learning_rate), 0.0), out=log_std)
