"""Optimizers over one flat vector: RMSprop in its two common forms, and Adam."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from galampi.job.settings import LearnerSettings
from galampi.learning.compiler import Float32, Vector, compiled
from galampi.learning.networks.parameters import Array

_MIN_MEAN = np.float32(1e-30)
"""Moments below this are set to 0. With a zero gradient they would decay to subnormal numbers, which are slow."""


def centralize(gradients: Iterable[Array]) -> None:
    """Subtract from each unit's weight gradient, [units, ...], its mean (Yong et al. 2020, arXiv 2004.01461).

    This keeps RMSprop from moving all weights of a unit the same way, which kills ReLUs. But weights whose input is
    zero get a gradient too, and drift. Gradients of biases are not changed.
    """
    for gradient in gradients:
        if gradient.ndim > 1:
            gradient[...] -= gradient.mean(axis=tuple(range(1, gradient.ndim)), keepdims=True)


@compiled
def norm(vector: Vector) -> float:
    """Return the Euclidean norm."""
    total = 0.0
    for i in range(len(vector)):
        total += np.float64(vector[i]) ** 2
    return math.sqrt(total)


@compiled
def _step(
    z: Vector,
    gradient: Vector,
    m: Vector,
    v: Vector,
    scale: Float32,
    beta1: float,
    beta2: float,
    rate: Float32,
    inner_epsilon: Float32,
    outer_epsilon: Float32,
) -> float:
    """Update m and v, subtract rate m / (sqrt(v + inner_epsilon) + outer_epsilon) from z; return the step's norm."""
    old1, new1, old2, new2 = np.float32(beta1), np.float32(1 - beta1), np.float32(beta2), np.float32(1 - beta2)
    total = zero = np.float32(0)
    for i in range(len(z)):
        g = scale * gradient[i]
        mean, square = old1 * m[i] + new1 * g, old2 * v[i] + new2 * (g * g)
        m[i], v[i] = zero if abs(mean) < _MIN_MEAN else mean, zero if square < _MIN_MEAN else square
        step = rate * mean / (np.sqrt(square + inner_epsilon) + outer_epsilon)
        z[i] -= step
        total += step * step
    return math.sqrt(total)


class Optimizer:
    """RMSprop (Tieleman & Hinton 2012, lecture 6.5), or Adam (Kingma & Ba 2015, Algorithm 1).

    With gradient g, learning rate r and the constants of the job:

        rmsprop:     m <- momentum m + (1 - momentum) g, from 0;
                     v <- alpha v + (1 - alpha) g^2, from epsilon / 100;    z <- z - r m / (sqrt(v) + epsilon)
        rmsprop-tf:  v <- alpha v + (1 - alpha) g^2, from 1;    z <- z - r g / sqrt(v + epsilon)
        adam:        m <- beta1 m + (1 - beta1) g, from 0;    v <- beta2 v + (1 - beta2) g^2, from 0;
                     z <- z - r (m / (1 - beta1^t)) / (sqrt(v / (1 - beta2^t)) + epsilon) in step t = 1, 2, ...

    These are the rules of torch.optim.RMSprop (if momentum is 0), tf.train.RMSPropOptimizer and torch.optim.Adam. The
    one difference is that torch's RMSprop starts v at 0. Its first step moves each parameter by 10 r, however small the
    gradient. That kills most ReLUs of a CNN if the first gradients are tiny, as in Pong. A positive initial v shortens
    the first steps for gradients below sqrt(v), 3e-4 by default. A much larger initial v would also slow down tasks
    with frequent rewards.

    Attributes:
        decay: Decay rate of v.
    """

    def __init__(self, settings: LearnerSettings, z: np.ndarray, gradient: np.ndarray, moments: np.ndarray) -> None:
        """Keep references to parameters and gradient, [P] float32, and to zeroed memory [2, P] for m and v."""
        self._form, self._vectors = settings.optimizer, (z, gradient, moments[0], moments[1])
        first_square = {"rmsprop": settings.rmsprop_epsilon / 100, "rmsprop-tf": 1.0, "adam": 0.0}[self._form]
        first_moment, second_moment = moments
        second_moment[:] = first_square
        self._state = {"square_avg": second_moment}
        if self._form == "adam":
            # The step count is not an integer if the states of several ranks were averaged.
            self._state["num_steps"] = np.zeros(1, np.float32)
            self._betas, self._epsilon = (settings.adam_beta1, settings.adam_beta2), settings.adam_epsilon
        else:
            momentum = settings.rmsprop_momentum if self._form == "rmsprop" else 0.0
            self._betas, self._epsilon = (momentum, settings.rmsprop_alpha), settings.rmsprop_epsilon
        self.decay = self._betas[1]
        if self._form == "adam" or self._betas[0]:
            self._state["average"] = first_moment

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the moments, and the step count of Adam."""
        return {name: values.copy() for name, values in self._state.items()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`."""
        for name, values in self._state.items():
            values[:] = state[name]

    def step(self, learning_rate: float, gradient_scale: float = 1.0) -> float:
        """Take one step against the scaled gradient, and return the norm of the step."""
        (beta1, beta2), epsilon = self._betas, self._epsilon
        if self._form == "adam":
            self._state["num_steps"][0] = t = self._state["num_steps"].item() + 1
            root = math.sqrt(1 - beta2**t)
            learning_rate, epsilon = learning_rate * root / (1 - beta1**t), epsilon * root
        epsilons = (epsilon, 0.0) if self._form == "rmsprop-tf" else (0.0, epsilon)
        return _step(*self._vectors, gradient_scale, beta1, beta2, learning_rate, *epsilons)
