"""Dense layer compiled with numba, for the heads and for small MLPs, where torch's overhead per call dominates."""

from typing import Any, NamedTuple

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic, models, register_model
from torch import Tensor

from galampi.learning.compiler import Matrix, Vector, compilable, compiled

_WIDTH = 16
"""Number of columns of a tile of the product. A tile of 4 rows takes 8 of the 16 registers of AVX2."""


class Weights(NamedTuple):
    """Working copies of the parameters of a layer, and views of their gradients in the same layout."""

    weight: Tensor
    bias: Tensor
    grad_weight: Tensor
    grad_bias: Tensor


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
def multiply(a: np.ndarray, b: np.ndarray, out: np.ndarray) -> None:
    """Write the matrix product a @ b to the contiguous `out`, [M, K] [K, N] -> [M, N], all float32.

    numba's own product needs SciPy, whose BLAS starts a thread on every core, including the cores of other ranks.
    """
    num_rows, num_columns = out.shape
    width = -(-num_columns // _WIDTH) * _WIDTH
    padded = np.empty((len(b), width), np.float32)
    for k in range(len(b)):
        for j in range(num_columns):
            padded[k, j] = b[k, j]
        for j in range(num_columns, width):
            padded[k, j] = 0
    whole = out if width == num_columns else np.empty((num_rows, width), np.float32)
    last = num_rows - 1
    for i0 in range(0, num_rows, 4):
        i1, i2, i3 = min(i0 + 1, last), min(i0 + 2, last), min(i0 + 3, last)
        for j in range(0, width, _WIDTH):
            s0 = s1 = s2 = s3 = _zeros()
            for k in range(len(b)):
                row = _load(padded, k, j)
                s0, s1 = _add_multiple(s0, a[i0, k], row), _add_multiple(s1, a[i1, k], row)
                s2, s3 = _add_multiple(s2, a[i2, k], row), _add_multiple(s3, a[i3, k], row)
            _store(whole, i0, j, s0)
            _store(whole, i1, j, s1)
            _store(whole, i2, j, s2)
            _store(whole, i3, j, s3)
    if width > num_columns:
        for i in range(num_rows):
            for j in range(num_columns):
                out[i, j] = whole[i, j]


# Operations on 16 adjacent numbers in registers. Without them the compiler keeps the sums in memory.
_LLVM_TYPE = ir.VectorType(ir.FloatType(), _WIDTH)


class _Registers(types.Type):
    """numba type of a SIMD vector of `_WIDTH` float32 values."""


_REGISTERS = _Registers("registers")
register_model(_Registers)(lambda manager, kind: models.PrimitiveModel(manager, kind, _LLVM_TYPE))


@intrinsic
def _zeros(_: Any) -> Any:
    return _REGISTERS(), lambda *_: _LLVM_TYPE(None)


@intrinsic
def _load(_: Any, matrix: Any, i: Any, j: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, values: Any) -> Any:
        return builder.load(_address(context, builder, matrix, *values), align=4)

    return _REGISTERS(matrix, types.intp, types.intp), generate


@intrinsic
def _store(_: Any, matrix: Any, i: Any, j: Any, numbers: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, values: Any) -> None:
        builder.store(values[3], _address(context, builder, matrix, *values[:3]), align=4)

    return types.void(matrix, types.intp, types.intp, numbers), generate


@intrinsic
def _add_multiple(_: Any, total: Any, factor: Any, numbers: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, values: Any) -> Any:
        first = builder.insert_element(_LLVM_TYPE(None), values[1], ir.IntType(32)(0))
        factors = builder.shuffle_vector(first, first, ir.VectorType(ir.IntType(32), _WIDTH)(None))
        return builder.fadd(values[0], builder.fmul(factors, values[2], flags=["contract"]), flags=["contract"])

    return _REGISTERS(total, types.float32, numbers), generate


def _address(context: Any, builder: Any, kind: Any, matrix: Any, i: Any, j: Any) -> Any:
    pointer = cgutils.get_item_pointer(
        context, builder, kind, context.make_array(kind)(context, builder, matrix), [i, j]
    )
    return builder.bitcast(pointer, _LLVM_TYPE.as_pointer())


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
