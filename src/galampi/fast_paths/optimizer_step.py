"""The step of RMSprop and Adam, in one pass over memory."""

import math

import numpy as np

from galampi.learning.compiler import Float32, Vector, compiled

_MIN_MEAN = np.float32(1e-30)
"""Moments below this are set to 0. With a zero gradient they would decay to subnormal numbers, which are slow."""


@compiled
def take_step(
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
    """Compute `optimizer.take_step`."""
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
