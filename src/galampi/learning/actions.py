"""Distribution of actions, given the outputs of the policy head."""

import math
from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi.environments.action_encoding import Actuation
from galampi.learning.likelihood import Likelihood, likelihood

_MIN_STD_IN_LEARNING_RATES = 5.0
"""Minimum standard deviation of continuous actions over the learning rate. Runs without it collapsed at about 3."""


def masked(outputs: np.ndarray, mask: np.ndarray | None) -> np.ndarray:
    """Return outputs [N, n] that give forbidden choices, False in the mask [N, n], no probability.

    If a mask forbids all choices, they are equally probable. None allows all.
    """
    # With -inf, the entropy would contain 0 * inf.
    return outputs if mask is None else np.where(mask, outputs, np.finfo(outputs.dtype).min)


class ActionDistribution:
    """d discrete numbers, then k continuous ones, all independent; `Actuation` makes them an action of the environment.

    A discrete number has the probabilities softmax(its outputs). A continuous one is normal: the mean is an output, and
    the log standard deviation a free parameter.

    Attributes:
        num_outputs: Number of logits, plus k.
        num_free_parameters: k.
    """

    def __init__(self, space: gym.Space[Any]) -> None:
        """Describe the actions of a space; raise UserError if it is not supported."""
        actuation = Actuation(space)
        self._is_single, self._start = not actuation.shape, int(actuation.min_values.flat[0])
        self._dtype, self._sizes = actuation.dtype, actuation.sizes[actuation.sizes > 0]
        self._num_logits, self.num_free_parameters = int(self._sizes.sum()), actuation.sizes.size - self._sizes.size
        self.num_outputs = self._num_logits + self.num_free_parameters

    def noise(self, shape: tuple[int, ...], generator: torch.Generator) -> np.ndarray:
        """Draw noise [*shape, outputs]: Gumbel noise, -log E with E ~ Exp(1), for logits; normal noise for means."""
        gumbel = -torch.empty(*shape, self._num_logits).exponential_(generator=generator).log_()
        return torch.cat([gumbel, torch.randn(*shape, self.num_free_parameters, generator=generator)], -1).numpy()

    def sample(self, outputs: np.ndarray, free: np.ndarray, noise: np.ndarray) -> np.ndarray:
        """Return actions that are drawn with `noise`, for log standard deviations [k]."""
        if self.num_free_parameters:
            noise = noise * np.exp(np.pad(free, (self._num_logits, 0)) if self._num_logits else free)
        return self.mode(outputs + noise)

    def mode(self, outputs: np.ndarray) -> np.ndarray:
        """Return the most probable actions: [N] for a Discrete space, else [N, d + k]."""
        if self._is_single:
            return np.asarray(outputs.argmax(1) + self._start)
        if not self._num_logits:
            return outputs
        *logits, means = np.split(outputs, self._sizes.cumsum(), 1)
        return np.column_stack([*(each.argmax(1) for each in logits), means]).astype(self._dtype)

    def likelihood(self, outputs: np.ndarray, free: np.ndarray, actions: np.ndarray) -> Likelihood:
        """Return the likelihood of N actions, for outputs [N, outputs] and log standard deviations [k] or [N, k]."""
        numbers = (actions - self._start if self._start else actions).astype(np.float32).reshape(len(actions), -1)
        return likelihood(outputs, free if free.ndim == 2 else free[None], numbers, self._sizes)

    def limit(self, free: np.ndarray, learning_rate: float) -> None:
        """Raise log standard deviations [k] to their minimum for a learning rate, in place.

        Adam and RMSprop move the means by a multiple of the learning rate, however narrow the distribution is. Once a
        step exceeds its width, the means run beyond the bounds, where all actions are equal and no gradient leads back.
        """
        if self.num_free_parameters and learning_rate > 0:
            np.maximum(free, min(math.log(_MIN_STD_IN_LEARNING_RATES * learning_rate), 0.0), out=free)
