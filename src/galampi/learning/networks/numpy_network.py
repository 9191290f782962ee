"""Dense layers with tanh and the heads, computed by numpy: a small layer takes less time than the calls of torch."""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.lib.stride_tricks import as_strided

from galampi.learning.networks.parameters import FlatParameters
from galampi.learning.networks.recurrence import Memory
from galampi.learning.networks.torch_network import NUM_HEAD_BLOCKS, LossGradient

_MAX_MULTIPLICATIONS = 1 << 18
"""Size of a matrix product above which numpy may use a thread for each core, also for the cores of other ranks."""


class NumpyNetwork:
    """`TorchNetwork` for the default network for vectors, in float32 on the host. It reads only the input activation.

    The C networks of the trunk, one or two, are computed together: weights are views [C, out, in] of the flat vector.
    """

    def __init__(self, parameters: FlatParameters, num_networks: int) -> None:
        (self._layers, self._head), (self._by_layers, self._by_head) = (
            (_stacked_layers(blocks[:-NUM_HEAD_BLOCKS], num_networks), [*map(np.asarray, blocks[-NUM_HEAD_BLOCKS:])])
            for blocks in (parameters.working, parameters.gradient_views)
        )
        self._acting = [(weight[0].T, bias[0, 0]) for weight, bias in self._layers]

    def fill(self, activations: Sequence[torch.Tensor]) -> None:
        """Do nothing: to compute the activations again is faster than to store them."""

    def act(self, activations: Sequence[torch.Tensor], memory: Memory | None = None) -> np.ndarray:
        """Return the outputs of the policy head [N, outputs]."""
        x = activations[0].numpy()
        for transposed, bias in self._acting:
            x = _multiply(x, transposed)
            x += bias
            np.tanh(x, out=x)
        return np.asarray(_multiply(x, self._head[0].T) + self._head[1])

    def forward(
        self, activations: Sequence[torch.Tensor], memory: Memory | None = None, *, has_acted: bool = False
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return outputs of the policy head [N, outputs] and values [N]."""
        return self._heads(self._activations(activations[0])[-1])

    def backward(
        self, activations: Sequence[torch.Tensor], loss_gradient: LossGradient, memory: Memory | None = None
    ) -> None:
        """Write the gradient of a loss into the gradient of the parameters."""
        *inputs, y = self._activations(activations[0])
        policy_weight, _, value_weight, _, free = self._head
        by_outputs, by_values, by_free = loss_gradient(*self._heads(y), free)
        by_values = by_values[:, None]
        of_policy = _multiply(by_outputs.T, y[0]), np.add.reduce(by_outputs)
        of_value = _multiply(by_values.T, y[-1]), np.add.reduce(by_values)
        for view, values in zip(self._by_head, (*of_policy, *of_value, by_free), strict=True):
            view[:] = values
        gradient = np.zeros_like(y)
        gradient[0] = _multiply(by_outputs, policy_weight)
        gradient[-1] += _multiply(by_values, value_weight)
        for k in reversed(range(len(inputs))):
            by_weight, by_bias = self._by_layers[k]
            y *= y
            gradient *= np.subtract(1, y, out=y)
            y = inputs[k]
            by_weight[:] = _multiply(gradient.mT, y)
            np.einsum("cno->co", gradient, out=by_bias[:, 0])
            if k:
                gradient = _multiply(gradient, self._layers[k][0])

    def _activations(self, rows: torch.Tensor) -> list[np.ndarray]:
        """Return the input [1, N, in], and the output [C, N, out] of each layer."""
        found = [rows.numpy()[None]]
        for weight, bias in self._layers:
            y = _multiply(found[-1], weight.mT)
            y += bias
            found.append(np.tanh(y, out=y))
        return found

    def _heads(self, features: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        policy_weight, policy_bias, value_weight, value_bias, _ = self._head
        values = _multiply(features[-1], value_weight.T)[:, 0]
        return _multiply(features[0], policy_weight.T) + policy_bias, values + value_bias


def _stacked_layers(blocks: Sequence[torch.Tensor], num_networks: int) -> list[tuple[np.ndarray, np.ndarray]]:
    """Return weight [C, out, in] and bias [C, 1, out] of each layer; the networks follow each other in memory."""
    first = [np.atleast_2d(block.numpy()) for block in blocks[: len(blocks) // num_networks]]
    network_bytes = sum(each.nbytes for each in first)
    stacked = [as_strided(each, (num_networks, *each.shape), (network_bytes, *each.strides)) for each in first]
    return list(zip(stacked[::2], stacked[1::2], strict=True))


def _multiply(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Return the product of two matrices, or of two stacks of them."""
    if a.shape[-2] * a.shape[-1] * b.shape[-1] > _MAX_MULTIPLICATIONS:
        return torch.from_numpy(a).matmul(torch.from_numpy(b)).numpy()
    product: np.ndarray = a.dot(b) if a.ndim == 2 else a @ b
    return product
