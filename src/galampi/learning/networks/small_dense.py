"""Dense layer compiled with numba, for the heads and for small MLPs, where torch's overhead per call dominates."""

import math
from dataclasses import dataclass

import numpy as np

from galampi.learning.compiler import Matrix, Vector, compilable, compiled
from galampi.learning.networks.layers import Dense
from galampi.learning.networks.matrix_product import multiply
from galampi.learning.networks.parameters import Block

MAX_WEIGHTS = 1 << 15
"""Maximum number of elements of a weight matrix for `SmallDense`; above it torch is faster."""


@dataclass(frozen=True)
class SmallDense(Dense):
    """`Dense` with a hyperbolic tangent, in float32 on the host."""

    def blocks(self, scale: float) -> list[Block]:
        """Describe weight and bias in the flat vector."""
        weight = Block(self.weight_shape, math.sqrt(2), scale=scale, is_numpy=True)
        return [weight, Block(self.output_shape, is_numpy=True)]

    def forward(self, x: np.ndarray, out: np.ndarray, weight: np.ndarray, bias: np.ndarray) -> None:
        """Compute `out = tanh(x weight^T + bias)`."""
        dense(x, out, weight, bias, True)

    def backward(
        self, gradient: np.ndarray, x: np.ndarray, y: np.ndarray, needs_input: bool, *blocks: np.ndarray
    ) -> np.ndarray:
        """Write the gradients of weight and bias; return the gradient of x if `needs_input`."""
        weight, _, grad_weight, grad_bias = blocks
        _tanh_backward(gradient, y)
        return dense_backward(gradient, x, weight, grad_weight, grad_bias, needs_input)


@compilable
def _tanh(x: np.float32) -> np.float32:
    """Return tanh(x) within 4e-7, by the rational approximation of the Eigen library, which vectorises."""
    f = np.float32
    x = f(7.9053111) if x > f(7.9053111) else x
    x = f(-7.9053111) if x < f(-7.9053111) else x
    s = x * x
    p = f(-8.60467152e-11) + s * (f(2.00018790e-13) + s * f(-2.76076848e-16))
    p = f(4.89352456e-3) + s * (f(6.37261929e-4) + s * (f(1.48572236e-5) + s * (f(5.12229709e-8) + s * p)))
    return x * p / (f(4.89352519e-3) + s * (f(2.26843463e-3) + s * (f(1.18534706e-4) + s * f(1.19825839e-6))))


@compiled
def dense(x: Matrix, out: Matrix, weight: Matrix, bias: Vector, has_tanh: bool) -> None:
    """Write x weight^T + bias, or its hyperbolic tangent, to `out`; x: [N, in], out: [N, out]."""
    multiply(x, weight.T, out)
    for i in range(len(out)):
        for j in range(len(bias)):
            out[i, j] += bias[j]
    if has_tanh:
        numbers = out.ravel()
        for i in range(len(numbers)):
            numbers[i] = _tanh(numbers[i])


@compiled
def dense_backward(
    gradient: Matrix, x: Matrix, weight: Matrix, grad_weight: Matrix, grad_bias: Vector, needs_input: bool
) -> np.ndarray:
    """Backpropagate `gradient` through x weight^T + bias, and write the gradients of weight and bias.

    Return the gradient of x, or an empty array unless `needs_input`.
    """
    multiply(gradient.T, x, grad_weight)
    grad_bias[:] = 0
    for i in range(len(x)):
        for j in range(len(grad_bias)):
            grad_bias[j] += gradient[i, j]
    grad_x = np.empty((len(x) * needs_input, x.shape[1]), np.float32)
    if needs_input:
        multiply(gradient, weight, grad_x)
    return grad_x


@compiled
def _tanh_backward(gradient: Matrix, y: Matrix) -> None:
    for i in range(len(y)):
        for j in range(y.shape[1]):
            gradient[i, j] *= np.float32(1) - y[i, j] * y[i, j]
