"""Matrix products on one thread: of small matrices, and of a matrix that is mostly zeros.

numba's own product needs SciPy, whose BLAS starts a thread on every core, including the cores of other ranks. The
sparse products of libraries need an index of the nonzeros, which takes longer to build than it saves here.
"""

from typing import Any, NamedTuple

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.cpython.unsafe.numbers import trailing_zeros
from numba.extending import intrinsic, models, register_model

from galampi.learning.compiler import Indices, Matrix, compilable, compiled

_WIDTH = 16
"""Number of columns of a tile of the product. A tile of 4 rows takes 8 of the 16 registers of AVX2."""
RUN = 4 * _WIDTH
"""Number of adjacent columns of a `Windows` matrix that must also be adjacent in memory."""
_NUM_ROWS = 128
"""Number of rows that `add_sparse_product` takes at a time, so that their results stay in the second-level cache."""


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


@intrinsic
def _find_nonzeros(_: Any, matrix: Any, i: Any, j: Any) -> Any:
    """Return a bit for each of the `RUN` numbers from matrix[i, j] on, which is set unless the number is 0."""

    def generate(context: Any, builder: Any, signature: Any, values: Any) -> Any:
        run = ir.VectorType(ir.FloatType(), RUN)
        numbers = builder.load(builder.bitcast(_address(context, builder, matrix, *values), run.as_pointer()), align=4)
        return builder.bitcast(builder.fcmp_unordered("!=", numbers, run(None)), ir.IntType(RUN))

    return types.uint64(matrix, types.intp, types.intp), generate


def _address(context: Any, builder: Any, kind: Any, matrix: Any, i: Any, j: Any) -> Any:
    pointer = cgutils.get_item_pointer(
        context, builder, kind, context.make_array(kind)(context, builder, matrix), [i, j]
    )
    return builder.bitcast(pointer, _LLVM_TYPE.as_pointer())


class Windows(NamedTuple):
    """A matrix whose rows may overlap in memory, as the windows of a convolution do.

    Its element (i, j) is `values[0, rows[i] + runs[j // RUN] + j % RUN]`.
    """

    values: np.ndarray  # [1, size] float32.
    rows: np.ndarray  # uint64.
    runs: np.ndarray  # uint64.


def add_sparse_product(a: Windows, b: Windows, out: Windows) -> None:
    """Add a @ b to `out`, [M, K] [K, N] -> [M, N], and skip the zeros of `a`; these may pad it beyond b's K rows."""
    _add_sparse_product(*a, *b, *out)


@compiled
def _add_sparse_product(
    a: Matrix,
    a_rows: Indices,
    a_runs: Indices,
    b: Matrix,
    b_rows: Indices,
    b_runs: Indices,
    out: Matrix,
    out_rows: Indices,
    out_runs: Indices,
) -> None:
    nonzeros, tile, w = np.empty(_NUM_ROWS, np.uint64), np.empty((RUN, RUN), np.float32), _WIDTH
    for first in range(0, len(a_rows), _NUM_ROWS):
        rows, targets = a_rows[first : first + _NUM_ROWS], out_rows[first : first + _NUM_ROWS]
        for k in range(len(a_runs)):
            for i in range(len(rows)):
                nonzeros[i] = _find_nonzeros(a, 0, np.intp(rows[i] + a_runs[k]))
            sources = b_rows[k * RUN : (k + 1) * RUN]
            for j in range(len(b_runs)):
                # A copy stays in the first-level cache, where rows of b that lie 2^n apart would evict each other.
                for i in range(len(sources)):
                    for at in range(0, RUN, w):
                        _store(tile, i, at, _load(b, 0, np.intp(sources[i] + b_runs[j]) + at))
                for i in range(len(rows)):
                    bits, start, to = nonzeros[i], rows[i] + a_runs[k], np.intp(targets[i] + out_runs[j])
                    if not bits:
                        continue
                    s0, s1 = _load(out, 0, to), _load(out, 0, to + w)
                    s2, s3 = _load(out, 0, to + 2 * w), _load(out, 0, to + 3 * w)
                    while bits:
                        at = np.intp(trailing_zeros(bits))
                        bits &= bits - np.uint64(1)
                        x = a[0, start + np.uint64(at)]
                        s0 = _add_multiple(s0, x, _load(tile, at, 0))
                        s1 = _add_multiple(s1, x, _load(tile, at, w))
                        s2 = _add_multiple(s2, x, _load(tile, at, 2 * w))
                        s3 = _add_multiple(s3, x, _load(tile, at, 3 * w))
                    _store(out, 0, to, s0)
                    _store(out, 0, to + w, s1)
                    _store(out, 0, to + 2 * w, s2)
                    _store(out, 0, to + 3 * w, s3)
