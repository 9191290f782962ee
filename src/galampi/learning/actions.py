"""Distributions of actions, given the outputs of the policy head.

For these small arrays numpy takes a third of the time of torch.
"""

import math
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np
import torch

from galampi.environments.action_encoding import Actuation

_MIN_STD_IN_LEARNING_RATES = 5.0
"""Minimum standard deviation of continuous actions over the learning rate. Runs without it collapsed at about 3."""


def masked(outputs: np.ndarray, mask: np.ndarray | None) -> np.ndarray:
    """Return outputs [N, n] that give forbidden choices, False in the mask [N, n], no probability.

    If a mask forbids all choices, they are equally probable. None allows all.
    """
    # With -inf, the entropy would contain 0 * inf.
    return outputs if mask is None else np.where(mask, outputs, np.finfo(outputs.dtype).min)


class Likelihood(NamedTuple):
    """Log probabilities of N actions and entropies of their distributions, with gradients."""

    log_prob: np.ndarray  # [N]
    entropy: np.ndarray  # [N]
    log_prob_gradient: np.ndarray  # [N, n + k], by the n outputs of the row, then by the k free parameters.
    entropy_gradient: np.ndarray  # [N, n + k], or [n + k] if equal for all rows.


class DiscreteActions:
    """Independent whole numbers; number i is one of `n_i`, with probabilities softmax(outputs_i).

    The k numbers of MultiDiscrete and MultiBinary spaces count from 0, and the only one of a Discrete space from its
    start.
    """

    num_free_parameters = 0

    def __init__(self, actuation: Actuation) -> None:
        self.num_outputs = actuation.num_choices
        self._is_single, self._start = not actuation.shape, int(actuation.min_values.flat[0])
        self._sizes = actuation.sizes.ravel()
        self._offsets = self._sizes.cumsum() - self._sizes

    def noise(self, shape: tuple[int, ...], generator: torch.Generator) -> np.ndarray:
        """Draw Gumbel noise [*shape, sum of n_i], that is -log E with E ~ Exp(1)."""
        return -torch.empty(*shape, self.num_outputs).exponential_(generator=generator).log_().numpy()

    def sample(self, outputs: np.ndarray, free: np.ndarray, noise: np.ndarray) -> np.ndarray:
        """Return actions that are drawn with `noise`."""
        return self.mode(outputs + noise)

    def mode(self, outputs: np.ndarray) -> np.ndarray:
        """Return the most probable actions, [N] or [N, k] int64."""
        if self._is_single:
            return np.asarray(outputs.argmax(1) + self._start)
        return np.stack([part.argmax(1) for part in np.split(outputs, self._offsets[1:], 1)], 1)

    def likelihood(self, outputs: np.ndarray, free: np.ndarray, actions: np.ndarray) -> Likelihood:
        """Return log pi(a) and -sum_a pi(a) log pi(a), each the sum over the k numbers."""
        shifted = outputs - self._reduce(np.maximum, outputs)
        log_probs = shifted - np.log(self._reduce(np.add, np.exp(shifted)))
        minus_probs = -np.exp(log_probs)
        terms = minus_probs * log_probs
        entropy_gradient = terms + minus_probs * self._reduce(np.add, terms)
        chosen = np.arange(len(actions))[:, None], actions.reshape(len(actions), -1) + (self._offsets - self._start)
        log_prob_gradient = minus_probs
        log_prob_gradient[chosen] += 1
        return Likelihood(log_probs[chosen].sum(1), terms.sum(1), log_prob_gradient, entropy_gradient)

    def limit(self, free: np.ndarray, learning_rate: float) -> None:
        """Do nothing: there are no free parameters."""

    def _reduce(self, operation: np.ufunc, values: np.ndarray) -> np.ndarray:
        """Reduce values [N, n] over the choices of each number, and repeat the result for each choice."""
        if self._is_single:
            # numpy reduces short rows slowly, and long columns fast.
            return np.asarray(operation.reduce(values.T.copy()))[:, None]
        return operation.reduceat(values, self._offsets, 1).repeat(self._sizes, 1)


class GaussianActions:
    """Vectors of independent normal numbers; the means are the outputs, the log standard deviations free parameters.

    `Actuation` brings them between the bounds of the space.
    """

    def __init__(self, actuation: Actuation) -> None:
        self.num_outputs = self.num_free_parameters = math.prod(actuation.shape)
        self._entropy_gradient = np.array([0, 1], np.float32).repeat(self.num_outputs)

    def noise(self, shape: tuple[int, ...], generator: torch.Generator) -> np.ndarray:
        """Draw standard normal noise [*shape, k]."""
        return torch.randn(*shape, self.num_outputs, generator=generator).numpy()

    def sample(self, outputs: np.ndarray, free: np.ndarray, noise: np.ndarray) -> np.ndarray:
        """Return actions that are drawn with `noise`, for log standard deviations [k]."""
        return np.asarray(outputs + np.exp(free) * noise)

    def mode(self, outputs: np.ndarray) -> np.ndarray:
        """Return the most probable actions [N, k] float32."""
        return outputs

    def likelihood(self, outputs: np.ndarray, free: np.ndarray, actions: np.ndarray) -> Likelihood:
        """Return the log density and the differential entropy for means and actions [N, k]; `free` is [k] or [N, k]."""
        inverse_std = np.exp(-free)
        standard = (actions - outputs) * inverse_std
        by_free = standard * standard - 1
        entropy = np.full(len(outputs), (0.5 * math.log(2 * math.pi * math.e) + free).sum(-1))
        gradient = np.concatenate([standard * inverse_std, by_free], 1)
        return Likelihood(-0.5 * by_free.sum(1) - entropy, entropy, gradient, self._entropy_gradient)

    def limit(self, free: np.ndarray, learning_rate: float) -> None:
        """Raise log standard deviations [k] to their minimum for a learning rate, in place.

        Adam and RMSprop move the means by a multiple of the learning rate, however narrow the distribution is. Once a
        step exceeds its width, the means run beyond the bounds, where all actions are equal and no gradient leads back.
        """
        if learning_rate > 0:
            np.maximum(free, min(math.log(_MIN_STD_IN_LEARNING_RATES * learning_rate), 0.0), out=free)


Actions = DiscreteActions | GaussianActions


def make_distribution(space: gym.Space[Any]) -> Actions:
    """Return the distribution for an action space; raise UserError if it is not supported."""
    actuation = Actuation(space)
    return DiscreteActions(actuation) if actuation.num_choices else GaussianActions(actuation)
