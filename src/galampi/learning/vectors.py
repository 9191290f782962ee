"""Elementary operations on vectors. torch defines those that a learner needs on a device.

On the host each is compiled, and takes one pass over memory. numpy needs several passes, or several calls.
"""

import math
from collections.abc import Callable
from functools import wraps
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from galampi.learning.compiler import (
    BoolMatrix,
    Float32,
    Float64Matrix,
    Float64Vector,
    Matrix,
    ReadOnlyBytes,
    ReadOnlyMatrix,
    ReadOnlyVector,
    Vector,
    compilable,
    compiled,
)


def _defined_by(definition: Callable[..., Any]) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Compile a function of arrays, and call its definition instead if the first argument is a tensor."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        on_host = compiled(function)

        @wraps(function)
        def call(*arguments: Any) -> Any:
            return (definition if type(arguments[0]) is Tensor else on_host)(*arguments)

        return call

    return decorate


@compiled
def lerp(z: Vector, other: ReadOnlyVector, share: Float32) -> None:
    """Move `z`, [P] float32, in place to z + share (other - z)."""
    for i in range(len(z)):
        z[i] += share * (other[i] - z[i])


@_defined_by(lambda vector: torch.linalg.vector_norm(vector, dtype=torch.float64))
def norm(vector: Vector) -> float:
    """Return the Euclidean norm."""
    total = 0.0
    for i in range(len(vector)):
        total += np.float64(vector[i]) ** 2
    return math.sqrt(total)


def _sum_chunks(vector: Tensor, factors: Tensor, scale: Tensor, out: Tensor) -> None:
    chunks = pad(vector, (0, len(factors) * len(out) - len(vector))).view(len(factors), -1)
    out.copy_(scale * (factors @ chunks))


@_defined_by(_sum_chunks)
def sum_chunks(vector: Vector, factors: Vector, scale: Float32, out: Vector) -> None:
    """Cut a vector into chunks as long as `out`, and write their sum, each times `scale` and its factor."""
    out[:] = 0
    for k in range(len(factors)):
        factor, part = scale * factors[k], vector[k * len(out) : (k + 1) * len(out)]
        for i in range(len(part)):
            out[i] += factor * part[i]


@_defined_by(lambda x, squares, a, b, epsilon, out: torch.div(x, (a * squares + b * x * x).sqrt() + epsilon, out=out))
def divide_by_roots(vector: Vector, squares: Vector, a: Float32, b: Float32, epsilon: Float32, out: Vector) -> None:
    """Write vector / (sqrt(a squares + b vector^2) + epsilon) to `out`."""
    for i in range(len(vector)):
        out[i] = vector[i] / (np.sqrt(a * squares[i] + b * vector[i] * vector[i]) + epsilon)


@_defined_by(lambda out, weights, rows: out.addmv_(rows.T, weights))
def add_weighted_rows(out: Vector, weights: Vector, rows: Matrix) -> None:
    """Add weights @ rows to `out`, without reading the rows whose weight is 0."""
    for i in range(len(rows)):
        weight = weights[i]
        if weight != 0:
            for j in range(len(out)):
                out[j] += weight * rows[i, j]


@_defined_by(lambda matrix, column, row: matrix.addr_(column, row, alpha=-1))
def subtract_outer(matrix: Matrix, column: Vector, row: Vector) -> None:
    """Subtract the outer product of a column and a row from a matrix in place."""
    for i in range(len(column)):
        factor = column[i]
        if factor != 0:
            for j in range(len(row)):
                matrix[i, j] -= factor * row[j]


@_defined_by(torch.mv)
def multiply_rows(matrix: Matrix, vector: Vector) -> Vector:
    """Return matrix @ vector. numpy's product would start threads on the cores of other ranks."""
    out = np.empty(len(matrix), np.float32)
    for i in range(len(matrix)):
        total = np.float32(0)
        for j in range(len(vector)):
            total += matrix[i, j] * vector[j]
        out[i] = total
    return out


@_defined_by(lambda first, second: (second - first * first).mean(dtype=torch.float64))
def mean_variance(first: Vector, second: Vector) -> float:
    """Return the mean of second - first^2."""
    total = 0.0
    for i in range(len(first)):
        total += second[i] - first[i] * first[i]
    return total / len(first)


@_defined_by(lambda a, b: a.double() @ b.double())
def dot(a: Vector, b: Vector) -> float:
    """Return the inner product."""
    total = 0.0
    for i in range(len(a)):
        total += np.float64(a[i]) * b[i]
    return total


@compiled
def discounted_sums(rewards: Float64Matrix, ends: BoolMatrix, gamma: float, carried: Float64Vector) -> None:
    """Replace rewards [T, B] by R <- gamma R + r, which restarts after `ends` [T, B]; `carried` [B] keeps gamma R."""
    for t in range(len(rewards)):
        for b in range(len(carried)):
            rewards[t, b] += carried[b]
            carried[b] = 0 if ends[t, b] else gamma * rewards[t, b]


@compilable
def _standardize(rows: np.ndarray, mean: np.ndarray, std: np.ndarray, limit: float, out: np.ndarray) -> None:
    for i in range(len(rows)):
        for j in range(len(mean)):
            out[i, j] = min(max((np.float32(rows[i, j]) - mean[j]) / std[j], -limit), limit)


@compiled
def standardize_floats(rows: ReadOnlyMatrix, mean: Vector, std: Vector, limit: Float32, out: Matrix) -> None:
    """Write clip((rows - mean) / std, -limit, limit) to `out`."""
    _standardize(rows, mean, std, limit, out)


@compiled
def standardize_bytes(rows: ReadOnlyBytes, mean: Vector, std: Vector, limit: Float32, out: Matrix) -> None:
    """Compute `standardize_floats` for rows of bytes."""
    _standardize(rows, mean, std, limit, out)


def _standardize_and_average(values: Tensor, weights: Tensor, mean: Tensor, std: Tensor) -> tuple[Tensor, ...]:
    exact, shares = values.double(), weights.double() / weights.sum().clamp(min=1)
    return ((exact - mean) / std).float(), shares @ exact, shares @ exact.square()


@_defined_by(_standardize_and_average)
def standardize_and_average(values: Vector, weights: Vector, mean: float, std: float) -> tuple[Vector, float, float]:
    """Return (values - mean) / std, and the means of the values of weight 1 and of their squares, or 0."""
    out, total, first, second = np.empty_like(values), 0.0, 0.0, 0.0
    for i in range(len(values)):
        value = np.float64(values[i])
        out[i] = (value - mean) / std
        total += weights[i]
        first += weights[i] * value
        second += weights[i] * value * value
    return out, first / (total or 1.0), second / (total or 1.0)


def _sum_rows(rows: Tensor, offset: Tensor, sums: Tensor) -> None:
    """Define `sum_bytes`, for rows of any type."""
    for part in torch.split(rows, 512):  # A whole rollout of images would take gigabytes as floats.
        shifted = part - offset
        sums += torch.stack([shifted.sum(0), shifted.square().sum(0)])


@_defined_by(_sum_rows)
def sum_bytes(rows: ReadOnlyBytes, offset: Vector, sums: Float64Matrix) -> None:
    """Add the column sums of rows - offset to `sums[0]`, and those of their squares to `sums[1]`."""
    for i in range(len(rows)):
        for j in range(len(offset)):
            shifted = np.float32(rows[i, j]) - offset[j]
            sums[0, j] += shifted
            sums[1, j] += shifted * shifted
