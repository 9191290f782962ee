"""Convolutional and dense layers with a hand-written backward pass.

A2C trains on the activations that its rollout has stored; PPO runs a forward pass for each minibatch. Images are
`[N, height, width, channels]`, the fastest layout for convolutions on a CPU.

Every layer has `forward(x, out)` and `backward(gradient, x, y, needs_input)`, where `y` is the `out` of `forward`.
`backward` may overwrite `gradient`.

The first convolution uses space-to-depth: with stride 4, each patch of 4 x 4 pixels becomes one pixel with 16 times the
channels, and the stride becomes 1. The result is the same, and the gradient takes half as long in bfloat16.
It also avoids wrong results of torch's bfloat16 convolution for images of 16 channels.
"""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

_WORDS = {1: "u1", 2: "u2", 4: "u4", 8: "u8", 16: "c16"}
"""numpy dtype for each item size in bytes, used to copy several pixels as one word."""


class Weights(NamedTuple):
    """Working copies of the parameters of a layer, and views of their gradients in the same layout."""

    weight: Tensor
    bias: Tensor
    grad_weight: Tensor
    grad_bias: Tensor


def in_patches(weight: Tensor, side: int) -> Tensor:
    """Return a view [out, height / side, width / side, in, side, side] of a weight; it matches `space_to_depth`."""
    out, channels, height, width = weight.shape
    return weight.view(out, channels, height // side, side, width // side, side).permute(0, 2, 4, 1, 3, 5)


class Convolution:
    """Convolution without padding, followed by a ReLU. Its weight has the layout of `in_patches`."""

    def __init__(self, weights: Weights, stride: int) -> None:
        """Keep the weights; the stride counts patches."""
        self._weights, self._stride = weights, stride
        self._kernel = weights.weight.flatten(3).permute(0, 3, 1, 2)

    def forward(self, x: Tensor, out: Tensor) -> None:
        """Compute `out = relu(x * weight + bias)`; x: [N, h, w, in], out: [N, h', w', out channels]."""
        y = functional.conv2d(x.permute(0, 3, 1, 2), self._kernel, self._weights.bias, self._stride)
        torch.clamp_min(y.permute(0, 2, 3, 1), 0, out=out)

    def backward(self, gradient: Tensor, x: Tensor, y: Tensor, needs_input: bool) -> Tensor | None:
        """Write the gradients of weight and bias; return the gradient of x if `needs_input`."""
        (weight, _, grad_weight, grad_bias), stride = self._weights, self._stride
        gradient = torch.ops.aten.threshold_backward(gradient.view(y.shape), y, 0)
        grad_input, weight_result, bias_result = torch.ops.aten.convolution_backward(
            gradient.permute(0, 3, 1, 2),
            x.permute(0, 3, 1, 2),
            self._kernel,
            bias_sizes=[weight.shape[0]],
            stride=[stride, stride],
            padding=[0, 0],
            dilation=[1, 1],
            transposed=False,
            output_padding=[0, 0],
            groups=1,
            output_mask=[needs_input, True, True],
        )
        grad_weight.copy_(weight_result.permute(0, 2, 3, 1).view_as(grad_weight))
        grad_bias.copy_(bias_result)
        return grad_input.permute(0, 2, 3, 1) if needs_input else None


class Dense:
    """Matrix multiplication, followed by a hyperbolic tangent or a ReLU."""

    def __init__(self, weights: Weights, *, has_tanh: bool) -> None:
        self._weights, self._has_tanh = weights, has_tanh

    def forward(self, x: Tensor, out: Tensor) -> None:
        """Compute `out = activation(x weight^T + bias)`; x: [N, ...] is flattened, out: [N, out]."""
        torch.addmm(self._weights.bias, x.flatten(1), self._weights.weight.t(), out=out)
        if self._has_tanh:
            out.tanh_()
        else:
            out.relu_()

    def backward(self, gradient: Tensor, x: Tensor, y: Tensor, needs_input: bool) -> Tensor | None:
        """Write the gradients of weight and bias; return the gradient of the flattened x if `needs_input`."""
        weight, _, grad_weight, grad_bias = self._weights
        if self._has_tanh:
            gradient = torch.ops.aten.tanh_backward.default(gradient, y)
        else:
            gradient = torch.ops.aten.threshold_backward.default(gradient, y, 0)
        if gradient.dtype is grad_weight.dtype and gradient.is_cpu:
            torch.mm(gradient.t(), x.flatten(1), out=grad_weight)
        else:
            # A product in bfloat16 is slow with a transposed operand.
            grad_weight.copy_(gradient.t().contiguous().mm(x.flatten(1)))
        grad_bias.copy_(gradient.sum(0))
        return gradient.mm(weight) if needs_input else None


class SelectColumns(NamedTuple):
    """Layer that selects columns of its input. It hides `network.critic_keys` from the policy's trunk."""

    indices: np.ndarray

    def forward(self, x: Tensor, out: Tensor) -> None:
        """Write the columns of x [N, length] to `out`; both may also be arrays."""
        out[...] = x[:, self.indices]

    def backward(self, gradient: Tensor, x: Tensor, y: Tensor, needs_input: bool) -> None:
        """Do nothing: this layer comes first, so its input needs no gradient."""


def space_to_depth(images: np.ndarray, side: int, shape: tuple[int, int]) -> np.ndarray:
    """Cut images into square patches, and turn each patch into the channels of one pixel.

    Args:
        images: [N, channels, height, width].
        side: Side of a patch in pixels: 1, 2, 4 or 8 for bytes, up to 4 for float32.
        shape: Number of patches in height and width; pixels beyond them are left out.

    Returns:
        [N, *shape, channels x side x side]; the last axis is ordered by channel, row and column of the patch.
    """
    height, width = shape
    images = np.ascontiguousarray(images[:, :, : height * side, : width * side])
    # A row of a patch is one word: copying words is four times as fast as copying bytes.
    word = _WORDS[side * images.itemsize]
    words = images.view(word).reshape(*images.shape[:2], height, side, width)
    cut = np.ascontiguousarray(words.transpose(0, 2, 4, 1, 3)).view(images.dtype)
    return cut.reshape(len(images), height, width, -1)
