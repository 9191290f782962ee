"""Distributions of actions, given the outputs of the policy head.

For these small arrays numpy takes a third of the time of torch.
"""

import math
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np
import torch

from galampi.environments.action_encoding import Actuation

_STANDARD_ENTROPY = 0.5 * math.log(2 * math.pi * math.e)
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

    The only number of a Discrete space counts from its start, and the k numbers of other spaces from 0.
    """

    num_free_parameters = 0

    def __init__(self, actuation: Actuation) -> None:
        self._is_single, self._start = not actuation.shape, int(actuation.min_values.flat[0])
        self._sizes = actuation.sizes[actuation.sizes > 0]
        self.num_outputs = int(self._sizes.sum())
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
            indices: np.ndarray = outputs.argmax(1)
            return indices + self._start if self._start else indices
        return np.stack([part.argmax(1) for part in np.split(outputs, self._offsets[1:], 1)], 1)

    def likelihood(self, outputs: np.ndarray, free: np.ndarray, actions: np.ndarray) -> Likelihood:
        """Return log pi(a) and -sum_a pi(a) log pi(a), each the sum over the k numbers."""
        if self._is_single:
            return _single_likelihood(outputs, actions - self._start if self._start else actions)
        shifted = outputs - self._reduce(np.maximum, outputs)
        log_probs = shifted - np.log(self._reduce(np.add, np.exp(shifted)))
        minus_probs = -np.exp(log_probs)
        terms = minus_probs * log_probs
        entropy_gradient = terms + minus_probs * self._reduce(np.add, terms)
        chosen = np.arange(len(actions))[:, None], actions + self._offsets
        log_prob_gradient = minus_probs
        log_prob_gradient[chosen] += 1
        return Likelihood(log_probs[chosen].sum(1), terms.sum(1), log_prob_gradient, entropy_gradient)

    def limit(self, free: np.ndarray, learning_rate: float) -> None:
        """Do nothing: there are no free parameters."""

    def _reduce(self, operation: np.ufunc, values: np.ndarray) -> np.ndarray:
        """Reduce values [N, n] over the choices of each number, and repeat the result for each choice."""
        return operation.reduceat(values, self._offsets, 1).repeat(self._sizes, 1)


def _single_likelihood(outputs: np.ndarray, indices: np.ndarray) -> Likelihood:
    """Return the likelihood of one choice [N] among outputs [N, n]."""
    # numpy reduces short rows slowly, and long columns fast.
    log_probs = outputs.T.copy()
    log_probs -= np.maximum.reduce(log_probs)
    log_probs -= np.log(np.add.reduce(np.exp(log_probs)))
    minus_probs = -np.exp(log_probs)
    terms = minus_probs * log_probs
    entropy = np.add.reduce(terms)
    terms += minus_probs * entropy
    chosen = indices, np.arange(len(indices))
    minus_probs[chosen] += 1
    return Likelihood(log_probs[chosen], entropy, minus_probs.T.copy(), terms.T.copy())


class GaussianActions:
    """Vectors of independent normal numbers; the means are the outputs, the log standard deviations free parameters.

    `Actuation` brings them between the bounds of the space.
    """

    def __init__(self, actuation: Actuation) -> None:
        self.num_outputs = self.num_free_parameters = int(np.count_nonzero(actuation.sizes == 0))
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
        entropy = np.empty(len(outputs), free.dtype)
        entropy[:] = np.add.reduce(_STANDARD_ENTROPY + free, -1)
        gradient = np.concatenate([standard * inverse_std, by_free], 1)
        return Likelihood(-0.5 * np.add.reduce(by_free, 1) - entropy, entropy, gradient, self._entropy_gradient)

    def limit(self, free: np.ndarray, learning_rate: float) -> None:
        """Raise log standard deviations [k] to their minimum for a learning rate, in place.

        Adam and RMSprop move the means by a multiple of the learning rate, however narrow the distribution is. Once a
        step exceeds its width, the means run beyond the bounds, where all actions are equal and no gradient leads back.
        """
        if learning_rate > 0:
            np.maximum(free, min(math.log(_MIN_STD_IN_LEARNING_RATES * learning_rate), 0.0), out=free)


class MixedActions:
    """Discrete numbers, then continuous ones, independent of each other; an action is a row of float32."""

    def __init__(self, actuation: Actuation) -> None:
        self._discrete, self._gaussian = DiscreteActions(actuation), GaussianActions(actuation)
        self._num_logits, self.num_free_parameters = self._discrete.num_outputs, self._gaussian.num_free_parameters
        self.num_outputs = self._num_logits + self._gaussian.num_outputs
        self.limit = self._gaussian.limit

    def noise(self, shape: tuple[int, ...], generator: torch.Generator) -> np.ndarray:
        """Draw the noise [*shape, outputs] of both kinds."""
        return np.concatenate([self._discrete.noise(shape, generator), self._gaussian.noise(shape, generator)], -1)

    def sample(self, outputs: np.ndarray, free: np.ndarray, noise: np.ndarray) -> np.ndarray:
        """Return actions that are drawn with `noise`."""
        return self.mode(outputs + noise * np.concatenate([np.ones(self._num_logits, np.float32), np.exp(free)]))

    def mode(self, outputs: np.ndarray) -> np.ndarray:
        """Return the most probable actions [N, k] float32."""
        logits, means = outputs[:, : self._num_logits], outputs[:, self._num_logits :]
        return np.concatenate([self._discrete.mode(logits), means], 1, dtype=np.float32)

    def likelihood(self, outputs: np.ndarray, free: np.ndarray, actions: np.ndarray) -> Likelihood:
        """Return the sums of the log probabilities and of the entropies of both kinds."""
        n, k = self._num_logits, self.num_free_parameters
        first = self._discrete.likelihood(outputs[:, :n], free, actions[:, :-k].astype(np.int64))
        second = self._gaussian.likelihood(outputs[:, n:], free, actions[:, -k:])
        return Likelihood(
            first.log_prob + second.log_prob,
            first.entropy + second.entropy,
            np.concatenate([first.log_prob_gradient, second.log_prob_gradient], 1),
            np.concatenate([first.entropy_gradient, np.tile(second.entropy_gradient, (len(outputs), 1))], 1),
        )


Actions = DiscreteActions | GaussianActions | MixedActions


def make_distribution(space: gym.Space[Any]) -> Actions:
    """Return the distribution for an action space; raise UserError if it is not supported."""
    actuation = Actuation(space)
    if actuation.sizes.all():
        return DiscreteActions(actuation)
    return MixedActions(actuation) if actuation.sizes.any() else GaussianActions(actuation)
