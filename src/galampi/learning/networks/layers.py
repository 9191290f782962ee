"""Convolutional and dense layers with a hand-written backward pass.

A2C trains on the activations that its rollout has stored; PPO runs a forward pass for each minibatch. Images are
`[N, height, width, channels]`, the fastest layout for convolutions on a CPU; the flat vector holds the weight of
a convolution as `[out, height, width, in]` to match.

Every layer has `forward(x, out, *weights)` and `backward(gradient, x, y, needs_input, *weights, *their gradients)`,
where `y` is the `out` of `forward`. `backward` may overwrite `gradient`.

The first convolution uses space-to-depth: with stride 4, each patch of 4 x 4 pixels becomes one pixel with 16 times the
channels, and the stride becomes 1. The result is the same, and the gradient takes half as long in bfloat16.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from galampi.learning.networks.matrix_product import multiply_windows
from galampi.learning.networks.parameters import Array, Block

Tensor = torch.Tensor

_WORDS = {1: "u1", 2: "u2", 4: "u4", 8: "u8", 16: "c16"}
"""numpy dtype for each item size in bytes, used to copy several pixels as one word."""
_HAS_ONLY_AVX2 = torch.backends.cpu.get_cpu_capability() == "AVX2"


@dataclass(frozen=True)
class Convolution:
    """Convolution without padding, followed by a ReLU.

    Attributes:
        weight_shape: Output channels, kernel height, kernel width and input channels, in pixels.
        stride: Stride in both directions, in pixels.
        output_shape: Height, width and channels of the output.
        patch_size:  Side of the patches that input and weight hold as channels; see `space_to_depth`. It divides kernel
            and stride.
    """

    weight_shape: tuple[int, int, int, int]
    stride: int
    output_shape: tuple[int, int, int]
    patch_size: int = 1

    @property
    def input_shape(self) -> tuple[int, int, int]:
        """Height, width and channels of the input after `space_to_depth`."""
        _, *kernel, channels = self.weight_shape
        height, width = (
            ((out - 1) * self.stride + side) // self.patch_size
            for out, side in zip(self.output_shape[:2], kernel, strict=True)
        )
        return height, width, channels * self.patch_size**2

    def blocks(self, scale: float) -> list[Block]:
        """Describe weight and bias in the flat vector; the weight's working copy matches `space_to_depth`."""
        out, height, width, channels = self.weight_shape
        side = self.patch_size
        shape = (out, height // side, side, width // side, side, channels)
        weight = Block(shape, math.sqrt(2), True, axes=(0, 1, 3, 5, 2, 4), scale=scale)
        if side == 1:
            weight = Block(self.weight_shape, math.sqrt(2), True, scale=scale)
        return [weight, Block((out,), low_precision=True)]

    def forward(self, x: Tensor, out: Tensor, weight: Tensor, bias: Tensor) -> None:
        """Compute `out = relu(x * weight + bias)`; x: [N, h, w, in], out: [N, h', w', out channels]."""
        weight = weight.flatten(3)
        y = functional.conv2d(x.permute(0, 3, 1, 2), weight.permute(0, 3, 1, 2), bias, self.stride // self.patch_size)
        torch.clamp_min(y.permute(0, 2, 3, 1), 0, out=out)

    def backward(self, gradient: Tensor, x: Tensor, y: Tensor, needs_input: bool, *blocks: Tensor) -> Tensor | None:
        """Write the gradients of weight and bias; return the gradient of x if `needs_input`."""
        weight, _, grad_weight, grad_bias = blocks
        stride = self.stride // self.patch_size
        gradient = torch.ops.aten.threshold_backward(gradient.view(y.shape), y, 0)
        is_compiled = _is_compiled_faster(x, y)
        grad_input, weight_result, bias_result = torch.ops.aten.convolution_backward(
            gradient.permute(0, 3, 1, 2),
            x.permute(0, 3, 1, 2),
            weight.flatten(3).permute(0, 3, 1, 2),
            bias_sizes=[weight.shape[0]],
            stride=[stride, stride],
            padding=[0, 0],
            dilation=[1, 1],
            transposed=False,
            output_padding=[0, 0],
            groups=1,
            output_mask=[needs_input, not is_compiled, not is_compiled],
        )
        if is_compiled:
            weight_result, bias_result = _compiled_gradients(gradient, x, weight.shape[1], stride)
        else:
            weight_result = weight_result.permute(0, 2, 3, 1)
        grad_weight.copy_(weight_result.view_as(grad_weight))
        grad_bias.copy_(bias_result)
        return grad_input.permute(0, 2, 3, 1) if needs_input else None


def _is_compiled_faster(x: Tensor, y: Tensor) -> bool:
    """Return whether `_compiled_gradients` fits a convolution from x to y, and is faster than torch.

    On one thread with AVX2 it takes 0.6 times as long. It is not used where that has not been measured.
    """
    fits = x.is_cpu and x.dtype is torch.float32 and x.shape[-1] % 16 == y.shape[-1] % 16 == 0
    return fits and _HAS_ONLY_AVX2 and torch.get_num_threads() == 1


def _compiled_gradients(gradient: Tensor, x: Tensor, kernel: int, stride: int) -> tuple[Tensor, Tensor]:
    """Return the gradients of a convolution's weight [out, kernel x kernel x in] and bias, from that of its output."""
    rows = gradient.contiguous().flatten(0, 2)
    starts, offsets = _windows(x.shape, kernel, stride)
    result = np.empty((len(offsets), rows.shape[1]), np.float32)
    multiply_windows(x.numpy().ravel(), starts, offsets, rows.numpy(), result)
    return torch.from_numpy(result).t(), rows.sum(0)


@cache
def _windows(shape: torch.Size, kernel: int, stride: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the flat index of each window's first value in images [N, h, w, in], and those of a window's values."""
    num_images, height, width, channels = shape
    pixels = channels * np.arange(num_images * height * width, dtype=np.uint64).reshape(shape[:3])
    starts = pixels[:, : height - kernel + 1 : stride, : width - kernel + 1 : stride]
    return starts.ravel(), (pixels[0, :kernel, :kernel, None] + np.arange(channels, dtype=np.uint64)).ravel()


@dataclass(frozen=True)
class Dense:
    """Matrix multiplication, followed by a ReLU or a hyperbolic tangent.

    Attributes:
        weight_shape: Numbers of outputs and inputs.
        activation: "relu" or "tanh".
    """

    weight_shape: tuple[int, int]
    activation: str

    @property
    def output_shape(self) -> tuple[int]:
        """Number of outputs."""
        return self.weight_shape[:1]

    @property
    def num_weights(self) -> int:
        """Number of elements of the weight matrix."""
        return math.prod(self.weight_shape)

    def blocks(self, scale: float) -> list[Block]:
        """Describe weight and bias in the flat vector."""
        weight = Block(self.weight_shape, math.sqrt(2), True, scale=scale)
        return [weight, Block(self.output_shape, low_precision=True)]

    def forward(self, x: Array, out: Array, weight: Array, bias: Array) -> None:
        """Compute `out = activation(x weight^T + bias)`; x: [N, ...] is flattened, out: [N, out]."""
        torch.addmm(bias, as_rows(x), weight.t(), out=out)
        if self.activation == "relu":
            out.relu_()
        else:
            out.tanh_()

    def backward(self, gradient: Array, x: Array, y: Array, needs_input: bool, *blocks: Array) -> Array:
        """Write the gradients of weight and bias; return the gradient of the flattened x if `needs_input`."""
        weight, _, grad_weight, grad_bias = blocks
        if self.activation == "relu":
            gradient = torch.ops.aten.threshold_backward.default(gradient, y, 0)
        else:
            gradient = torch.ops.aten.tanh_backward.default(gradient, y)
        if gradient.dtype is grad_weight.dtype and gradient.is_cpu:
            torch.mm(gradient.t(), as_rows(x), out=grad_weight)
        else:
            # A product in bfloat16 is slow with a transposed operand.
            grad_weight.copy_(gradient.t().contiguous().mm(as_rows(x)))
        grad_bias.copy_(gradient.sum(0))
        return gradient.mm(weight) if needs_input else None


@dataclass(frozen=True, eq=False)
class SelectColumns:
    """Layer that selects columns of its input. It hides `network.critic_keys` from the policy's network."""

    indices: np.ndarray

    @property
    def output_shape(self) -> tuple[int]:
        """Number of columns."""
        return (len(self.indices),)

    def blocks(self, scale: float) -> list[Block]:
        """Return no blocks: this layer has no parameters."""
        return []

    def forward(self, x: Array, out: Array) -> None:
        """Write the columns of x [N, length] to `out`."""
        out[...] = x[:, self.indices]

    def backward(self, gradient: Array, x: Array, y: Array, needs_input: bool) -> None:
        """Do nothing: this layer comes first, so its input needs no gradient."""


def as_rows(x: Array) -> Array:
    """Return [N, ...] as [N, length]."""
    return x if x.ndim == 2 else x.flatten(1)


BuiltInLayer = Convolution | Dense


def as_modules(layers: Sequence[BuiltInLayer], num_copies: int = 1) -> nn.Sequential:
    """Return new torch modules with the sizes of the layers, for images with their channels first.

    With `num_copies` > 1 each module is that many times as wide, to hold parallel networks with the same input.
    """
    modules: list[nn.Module] = []
    for k, layer in enumerate(layers):
        num_outputs, num_inputs = layer.weight_shape[0] * num_copies, layer.weight_shape[-1] * (num_copies if k else 1)
        if isinstance(layer, Convolution):
            modules += [nn.Conv2d(num_inputs, num_outputs, layer.weight_shape[1], layer.stride), nn.ReLU()]
        else:
            if not k or isinstance(layers[k - 1], Convolution):
                modules.append(nn.Flatten())
            modules += [nn.Linear(num_inputs, num_outputs), nn.ReLU() if layer.activation == "relu" else nn.Tanh()]
    return nn.Sequential(*(modules or [nn.Flatten()]))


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
