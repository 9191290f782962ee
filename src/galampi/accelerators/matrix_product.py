"""The product of small matrices, on one thread.

numba's own product needs SciPy, whose BLAS starts a thread on every core, including the cores of other ranks.
"""

from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic, models, register_model

from galampi.learning.compiler import compilable

_WIDTH = 16
"""Number of columns of a tile of the product. A tile of 4 rows takes 8 of the 16 registers of AVX2."""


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
