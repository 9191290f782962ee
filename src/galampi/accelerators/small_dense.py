"""Dense layer compiled with numba, for the heads and for small MLPs, where torch's overhead per call dominates."""

import numpy as np

from galampi.accelerators.layers import Weights
from galampi.accelerators.matrix_product import multiply
from galampi.learning.compiler import Matrix, Vector, compilable, compiled


class SmallDense:
    """`Dense` for float32 arrays on the host, with a hyperbolic tangent or without an activation."""

    def __init__(self, weights: Weights, *, has_tanh: bool) -> None:
        self._weight, self._bias, self._grad_weight, self._grad_bias = (each.numpy() for each in weights)
        self._has_tanh = has_tanh

    def __call__(self, x: np.ndarray) -> np.ndarray:
        """Return the result of `forward` as a new array."""
        out = np.empty((len(x), len(self._bias)), np.float32)
        dense(x, out, self._weight, self._bias, self._has_tanh)
        return out

    def forward(self, x: np.ndarray, out: np.ndarray) -> None:
        """Compute `out = activation(x weight^T + bias)`."""
        dense(x, out, self._weight, self._bias, self._has_tanh)

    def backward(self, gradient: np.ndarray, x: np.ndarray, y: np.ndarray, needs_input: bool) -> np.ndarray:
        """Write the gradients of weight and bias; return the gradient of x if `needs_input`."""
        if self._has_tanh:
            _tanh_backward(gradient, y)
        return dense_backward(gradient, x, self._weight, self._grad_weight, self._grad_bias, needs_input)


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
