"""Distributions of actions, given the outputs of the policy head.

For these small arrays numpy takes a third of the time of torch.
"""

import math
from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi.environments.action_encoding import Actuation
from galampi.learning.likelihood import Likelihood, likelihood


def masked(outputs: np.ndarray, mask: np.ndarray | None) -> np.ndarray:
    """Return outputs [N, n] that give forbidden choices, False in the mask [N, n], no probability.

    If a mask forbids all choices, they are equally probable. None allows all.
    """
    # With -inf, the entropy would contain 0 * inf.
    return outputs if mask is None else np.where(mask, outputs, np.finfo(outputs.dtype).min)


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
        return likelihood(
            outputs,
            np.zeros((1, 0), np.float32),
            (actions.reshape(len(actions), -1) - self._start).astype(np.float32),
            self._sizes,
        )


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
        return likelihood(outputs, free.reshape(-1, self.num_outputs), actions, np.zeros(0, np.int64))


Actions = DiscreteActions | GaussianActions


def make_distribution(space: gym.Space[Any]) -> Actions:
    """Return the distribution for an action space; raise UserError if it is not supported."""
    actuation = Actuation(space)
    return DiscreteActions(actuation) if actuation.num_choices else GaussianActions(actuation)
