"""Layers with a ReLU that skip its zeros, for float32 on one thread.

A half to nine tenths of the outputs of a ReLU are 0, and so is the gradient at these outputs. With the windows X of a
layer's input, its weight W and the gradient G before its ReLU, each product has such a sparse left factor:

    output = X W^T,    gradient of W = G^T X,    gradient of X = G W
"""

import math
from functools import cache

import numpy as np
import torch
from torch import Tensor

from galampi.accelerators.layers import Convolution, Dense, Weights
from galampi.accelerators.matrix_product import RUN, Windows, add_sparse_product, multiply
from galampi.learning.compiler import Matrix, Vector, compiled

_HAS_ONLY_AVX2 = torch.backends.cpu.get_cpu_capability() == "AVX2"
_MAX_FEW_ROWS = 16
"""Number of rows up to which `multiply` passes over the weight of a dense layer once."""


def is_sparse_faster(weight: Tensor, *, is_first: bool) -> bool:
    """Return whether a layer with a ReLU fits these classes, and is faster in them than in torch.

    That has been measured on one thread with AVX2. With AVX-512, torch's products are up to twice as fast.
    """
    row_length = math.prod(weight.shape[2:] or weight.shape[1:])
    fits = weight.is_cpu and weight.dtype is torch.float32 and row_length % RUN == 0
    return fits and (is_first or len(weight) % RUN == 0) and _HAS_ONLY_AVX2 and torch.get_num_threads() == 1


class SparseFirstConvolution(Convolution):
    """`Convolution` whose backward pass skips zeros. Its input is an image, which has few of them."""

    def backward(self, gradient: Tensor, x: Tensor, y: Tensor, needs_input: bool) -> Tensor | None:
        """Compute `Convolution.backward`."""
        return _backward(self._weights, gradient, x, self._windows(x), y, needs_input)

    def _windows(self, x: Tensor) -> Windows:
        return Windows(_flat(x), *_window_indices(x.shape, self._weights.weight.shape[1], self._stride))


class SparseConvolution(SparseFirstConvolution):
    """`Convolution` after a ReLU, whose forward pass skips zeros too."""

    def forward(self, x: Tensor, out: Tensor) -> None:
        """Compute `Convolution.forward`."""
        weight, bias, _, _ = self._weights
        out.copy_(bias)
        add_sparse_product(self._windows(x), _rows(weight.flatten(1).t().contiguous()), _rows(out.flatten(0, 2)))
        out.relu_()


class SparseDense(Dense):
    """`Dense` with a ReLU whose backward pass skips zeros. A sparse forward pass would need the transposed weight."""

    def forward(self, x: Tensor, out: Tensor) -> None:
        """Compute `Dense.forward`; for the few rows of acting as W X^T, which copies X instead of W."""
        if len(x) > _MAX_FEW_ROWS:
            super().forward(x, out)
            return
        weight, bias, _, _ = self._weights
        columns = torch.empty(len(weight), len(x))
        _multiply_transposed(weight.numpy(), x.flatten(1).numpy(), columns.numpy())
        torch.add(columns.t(), bias, out=out).relu_()

    def backward(self, gradient: Tensor, x: Tensor, y: Tensor, needs_input: bool) -> Tensor | None:
        """Compute `Dense.backward`."""
        return _backward(self._weights, gradient, x, _rows(x.flatten(1)), y, needs_input)


def _backward(
    weights: Weights, gradient: Tensor, x: Tensor, windows: Windows, y: Tensor, needs_input: bool
) -> Tensor | None:
    weight, _, grad_weight, grad_bias = weights
    width = len(weight)
    rows = gradient.reshape(-1, width).contiguous()
    num_tiles = -(-len(rows) // RUN)
    tiles = np.empty((num_tiles * width, RUN), np.float32)
    _relu_backward(rows.numpy(), y.view(-1, width).numpy(), tiles, grad_bias.numpy())
    transposed = Windows(tiles.reshape(1, -1), _steps(width, RUN), _steps(num_tiles, width * RUN))
    # The first convolution's gradient has another layout in the flat vector than in its patches.
    result = grad_weight.zero_() if grad_weight.is_contiguous() else torch.zeros(grad_weight.shape)
    add_sparse_product(transposed, windows, _rows(result.flatten(1)))
    if result is not grad_weight:
        grad_weight.copy_(result)
    if not needs_input:
        return None
    grad_x = torch.zeros(x.shape)
    add_sparse_product(_rows(rows), _rows(weight.flatten(1)), windows._replace(values=_flat(grad_x)))
    return grad_x


@compiled
def _multiply_transposed(a: Matrix, b: Matrix, out: Matrix) -> None:
    multiply(a, b.T, out)


@compiled
def _relu_backward(gradient: Matrix, y: Matrix, tiles: Matrix, sums: Vector) -> None:
    """Set `gradient` [M, out] to 0 where y is, and write its column `sums`, and its transposed `tiles` [out, RUN]."""
    num_rows, width = gradient.shape
    sums[:] = 0
    tiles[len(tiles) - width :] = 0
    for first in range(0, num_rows, RUN):
        rows, outputs, tile = gradient[first : first + RUN], y[first : first + RUN], tiles[first // RUN * width :]
        for i in range(len(rows)):
            for j in range(width):
                rows[i, j] = np.float32(0) if outputs[i, j] <= 0 else rows[i, j]
                sums[j] += rows[i, j]
        for j in range(width):
            for i in range(len(rows)):
                tile[j, i] = rows[i, j]


def _flat(tensor: Tensor) -> np.ndarray:
    return tensor.view(1, -1).numpy()


def _rows(matrix: Tensor) -> Windows:
    num_rows, length = matrix.shape
    return Windows(_flat(matrix), _steps(num_rows, length), _steps(length // RUN, RUN))


@cache
def _steps(count: int, step: int) -> np.ndarray:
    return np.arange(0, count * step, step, dtype=np.uint64)


@cache
def _window_indices(shape: torch.Size, kernel: int, stride: int) -> tuple[np.ndarray, np.ndarray]:
    """Return `Windows.rows` and `Windows.runs` of images [N, h, w, in]."""
    num_images, height, width, channels = shape
    pixels = channels * np.arange(num_images * height * width, dtype=np.uint64).reshape(shape[:3])
    starts = pixels[:, : height - kernel + 1 : stride, : width - kernel + 1 : stride]
    return starts.ravel(), np.add.outer(_steps(kernel, width * channels), _steps(kernel * channels // RUN, RUN)).ravel()
