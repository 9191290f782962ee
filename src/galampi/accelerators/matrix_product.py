"""Matrix products on one thread: of small matrices, and for the gradient of a convolution's weight.

numba's own product needs SciPy, whose BLAS starts a thread on every core, including the cores of other ranks.

No library does as well on one thread of an AMD EPYC (Zen 3): the weight gradients of `cnn` run at 72 to 83 GFLOP/s
here, at 42 to 53 in torch (oneDNN), and at 51 to 58 as a product of copied windows in MKL.
"""

from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic, models, register_model

from galampi.learning.compiler import Indices, Matrix, Vector, compilable, compiled

_WIDTH = 16
"""Number of columns of a tile of the product. A tile of 4 rows takes 8 of the 16 registers of AVX2."""
_BLOCK = 48
"""Number of windows that `multiply_windows` takes at a time, so that they stay in the first-level cache."""


@compilable
def multiply(a: np.ndarray, b: np.ndarray, out: np.ndarray) -> None:
    """Write the matrix product a @ b to the contiguous `out`, [M, K] [K, N] -> [M, N], all float32."""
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


@compiled
def multiply_windows(x: Vector, starts: Indices, offsets: Indices, b: Matrix, out: Matrix) -> None:
    """Write a^T b to `out`, [M, K] [M, N] -> [K, N], where a[m, k] = x[starts[m] + offsets[k]].

    The rows of a are the windows of a convolution, which are not copied. `offsets` must come in runs of 4 consecutive
    numbers, and N must be a multiple of 16.
    """
    one, two, three = np.uint64(1), np.uint64(2), np.uint64(3)
    out[:] = 0
    for first in range(0, len(b), _BLOCK):
        rows, places = b[first : first + _BLOCK], starts[first : first + _BLOCK]
        for i in range(0, len(out), 4):
            a = x[offsets[i] :]
            for j in range(0, out.shape[1], _WIDTH):
                s0, s1, s2, s3 = _load(out, i, j), _load(out, i + 1, j), _load(out, i + 2, j), _load(out, i + 3, j)
                for m in range(len(rows)):
                    row, k = _load(rows, m, j), places[m]
                    s0, s1 = _add_multiple(s0, a[k], row), _add_multiple(s1, a[k + one], row)
                    s2, s3 = _add_multiple(s2, a[k + two], row), _add_multiple(s3, a[k + three], row)
                _store(out, i, j, s0)
                _store(out, i + 1, j, s1)
                _store(out, i + 2, j, s2)
                _store(out, i + 3, j, s3)
