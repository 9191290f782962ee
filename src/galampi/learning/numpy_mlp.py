"""The default network for vectors, computed by numpy, because a small layer takes less time than the calls of torch."""

from collections.abc import Sequence

import numpy as np
import torch

from galampi.learning.parameters import FlatParameters

_MAX_MULTIPLICATIONS = 1 << 18
"""Size of a matrix product above which numpy may use a thread for each core, also for the cores of other ranks."""


class NumpyMlp:
    """Dense layers with tanh, and a linear head. It shares its memory with the tensors of a `Policy` on the host."""

    def __init__(self, parameters: FlatParameters, layers: range, head: int) -> None:
        """Use some layers of a policy; layer k has blocks 2 k and 2 k + 1, and writes activation k + 1."""
        self._indices = [0, *(k + 1 for k in layers)]
        self._weights, self._gradients = (
            [(blocks[2 * k].numpy(), blocks[2 * k + 1].numpy()) for k in (*layers, head)]
            for blocks in (parameters.working, parameters.gradient_views)
        )

    def forward(self, activations: Sequence[torch.Tensor]) -> None:
        """Fill this network's part of the activations [N, ...]."""
        x = activations[0].numpy()
        for index, (weight, bias) in zip(self._indices[1:], self._weights, strict=False):
            x = np.tanh(_multiply(x, weight.T) + bias, out=activations[index].numpy())

    def outputs(self, activations: Sequence[torch.Tensor]) -> np.ndarray:
        """Return the outputs of the head [N, outputs] from activations that `forward` filled."""
        weight, bias = self._weights[-1]
        return np.asarray(_multiply(activations[self._indices[-1]].numpy(), weight.T) + bias)

    def backward(self, activations: Sequence[torch.Tensor], gradient: np.ndarray) -> None:
        """Write the gradients of the parameters for a gradient of the outputs [N, outputs]."""
        for k in reversed(range(len(self._indices))):
            x, (by_weight, by_bias) = activations[self._indices[k]].numpy(), self._gradients[k]
            by_weight[:], by_bias[:] = _multiply(gradient.T, x), np.add.reduce(gradient)
            if k:
                gradient = _multiply(gradient, self._weights[k][0]) * (1 - x * x)


def _multiply(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    if len(a) * b.size <= _MAX_MULTIPLICATIONS:
        return np.asarray(a.dot(b))
    return torch.from_numpy(a).mm(torch.from_numpy(b)).numpy()
