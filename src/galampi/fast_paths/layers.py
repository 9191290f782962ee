"""Runs built-in trunks by convolutional and dense layers with a hand-written backward pass.

A2C trains on the activations that its rollout has stored; PPO runs a forward pass for each minibatch. Images are
`[N, height, width, channels]`, the fastest layout for convolutions on a CPU.

Every layer has `forward(x, out)` and `backward(gradient, x, y, needs_input)`, where `y` is the `out` of `forward`.
`backward` may overwrite `gradient`.

The first convolution uses space-to-depth: with stride 4, each patch of 4 x 4 pixels becomes one pixel with 16 times the
channels, and the stride becomes 1. The result is the same, and the gradient takes half as long in bfloat16.
It also avoids wrong results of torch's bfloat16 convolution for images of 16 channels.
"""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from galampi.fast_paths.small_dense import SmallDense, Weights
from galampi.learning.flat_vector import FlatVector, Place
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.architectures import MAX_SMALL_WEIGHTS, FlattenChannelsLast
from galampi.learning.networks.trunk_pass import Array, TrunkPass

_WORDS = {1: "u1", 2: "u2", 4: "u4", 8: "u8", 16: "c16"}
"""numpy dtype for each item size in bytes, used to copy several pixels as one word."""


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


class _Step(NamedTuple):
    """Methods of a layer, and the indices of its input and output among the activations."""

    forward: Callable[..., None]
    backward: Callable[..., Array | None]
    source: int
    target: int


class LayerPass(TrunkPass):
    """Fast path of `TrunkPass`. The activations are the input, and then the output of each layer.

    Plain pixels come as 0 to 255, which bfloat16 holds exactly; the first layer's weights include their scale.
    """

    def __init__(self, network: ActorCritic, vector: FlatVector, scale: float, place: Place) -> None:
        """Create a layer for each convolution and each linear module; for a small MLP, compiled ones on arrays."""
        self._encoding, self._scale, (self._device, precision) = network.encoding, scale, place
        is_mlp = not any(isinstance(module, nn.Conv2d | nn.ReLU) for module in network.trunks.modules())
        is_small = is_mlp and all(each.numel() <= MAX_SMALL_WEIGHTS for each in network.trunks.parameters())
        self._is_small = is_small = is_small and (self._device.type, precision) == ("cpu", torch.float32)
        self._scaled_gradients: list[Tensor] = []
        first = next(network.trunks[-1].children())
        self._flattens_channels_last = isinstance(first, FlattenChannelsLast)
        # The stride of the first convolution becomes the side of its patches.
        self._patch = first.stride[0] if isinstance(first, nn.Conv2d) else 0
        shapes = [(math.prod(self._encoding.shape),) if not self._patch else self._patches_shape()]
        self._steps: list[list[_Step]] = []
        for trunk in network.trunks:
            steps: list[_Step] = []
            if not self._steps and network.policy_columns is not None:
                selection = SelectColumns(network.policy_columns)
                steps.append(_Step(selection.forward, selection.backward, 0, len(shapes)))
                shapes.append(network.policy_columns.shape)
            for module, activation in pairwise(trunk.children()):
                if isinstance(module, nn.Conv2d | nn.Linear):
                    source = steps[-1].target if steps else 0
                    side = self._patch if not source else 1
                    weights = self._weights(module, vector, place, side, scale if not source else 1.0)
                    layer: Convolution | Dense | SmallDense
                    if isinstance(module, nn.Conv2d):
                        kernel, stride = module.kernel_size[0] // side, module.stride[0] // side
                        layer = Convolution(weights, stride)
                        sides = ((each - kernel) // stride + 1 for each in shapes[source][:2])
                        shapes.append((*sides, module.out_channels))
                    else:
                        layer = (SmallDense if is_small else Dense)(weights, has_tanh=isinstance(activation, nn.Tanh))
                        shapes.append((module.out_features,))
                    steps.append(_Step(layer.forward, layer.backward, source, len(shapes) - 1))
            self._steps.append(steps)
        self.shapes = [(shape, precision) for shape in shapes]
        self.ends = [steps[-1].target for steps in self._steps]

    def _patches_shape(self) -> tuple[int, ...]:
        channels, height, width = self._encoding.shape
        return height // self._patch, width // self._patch, channels * self._patch**2

    def _weights(
        self, module: nn.Conv2d | nn.Linear, vector: FlatVector, place: Place, side: int, scale: float
    ) -> Weights:
        assert module.bias is not None
        weight, grad_weight = vector.views[module.weight], vector.gradients[module.weight]
        if isinstance(module, nn.Conv2d):
            weight, grad_weight = in_patches(weight, side), in_patches(grad_weight, side)
        if scale != 1:
            self._scaled_gradients.append(grad_weight)
        bias = vector.copies.add(vector.views[module.bias], place)
        return Weights(vector.copies.add(weight, place, scale), bias, grad_weight, vector.gradients[module.bias])

    def new_activations(self, *batch_shape: int) -> list[Array]:
        """Allocate the activations [*batch_shape, ...]."""
        tensors = super().new_activations(*batch_shape)
        return [np.asarray(each) for each in tensors] if self._is_small else tensors

    def arrange(self, observations: np.ndarray) -> np.ndarray:
        """Return encoded observations [N, ...] as rows [N, length] in the layout of the first layer."""
        if self._patch:
            height, width, _ = self.shapes[0][0]
            observations = space_to_depth(observations.reshape(-1, *self._encoding.shape), self._patch, (height, width))
        elif self._flattens_channels_last:
            observations = observations.reshape(-1, *self._encoding.shape).transpose(0, 2, 3, 1)
        return observations.reshape(len(observations), -1)

    def forward(self, activations: Sequence[Array], trunks: slice = slice(None)) -> None:
        """Run the selected trunks on the input, `activations[0]`, and fill their activations [N, ...]."""
        for steps in self._steps[trunks]:
            for forward, _, source, target in steps:
                forward(activations[source], activations[target])

    def prepare_gradient(self, activations: Sequence[Array]) -> None:
        """Compute the activations that `trace` and `backward` need: all."""
        self.forward(activations)

    def trace(self, activations: Sequence[Array]) -> list[Tensor]:
        """Return the features of each trunk as leaves of autograd's graph."""
        return [torch.as_tensor(each).detach().requires_grad_() for each in self.features(activations)]

    def backward(self, activations: Sequence[Array], gradients: Sequence[Array | None]) -> None:
        """Write the gradients of the weights, from those [N, width] of each trunk's features; skip a trunk for None."""
        for steps, end, given in zip(self._steps, self.ends, gradients, strict=True):
            if given is None:
                continue
            gradient: Array | None
            if self._is_small:
                # autograd may return views, or one tensor for both trunks, and layers overwrite their gradient.
                gradient = given if isinstance(given, np.ndarray) else np.array(given.numpy(), order="C")
            else:
                gradient = torch.as_tensor(given).to(torch.as_tensor(activations[end]))
            for _, backward, source, target in reversed(steps):
                gradient = backward(gradient, activations[source], activations[target], source > 0)
        for each in self._scaled_gradients:
            each.mul_(self._scale)
