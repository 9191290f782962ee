"""The parameters of a network as one flat vector, which gossip, the optimizer and checkpoints work on."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from galampi.learning.compiler import Float32, ReadOnlyVector, Vector, compiled

Array = Any
"""A torch tensor, or a numpy array for compiled layers."""


@dataclass(frozen=True)
class Block:
    """Description of one parameter tensor in the flat vector, and of the working copy that the network uses.

    Attributes:
        shape: Shape in the vector, outputs first.
        gain: Gain of the orthogonal initial value; with 0 the block starts at zero.
        low_precision: Whether the working copy has the precision of the job instead of float32.
        axes: Order of the axes in the working copy; empty for the order in the vector.
        scale: Factor on the working copy, such as 1 / 255 for a layer whose input is bytes.
        initial: Initial value, instead of an orthogonal one.
        is_numpy: Whether the working copy is a float32 numpy array instead of a tensor on the device.
    """

    shape: tuple[int, ...]
    gain: float = 0.0
    low_precision: bool = False
    axes: tuple[int, ...] = ()
    scale: float = 1.0
    initial: torch.Tensor | None = None
    is_numpy: bool = False

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)


class FlatParameters:
    """The flat vector `z`, its gradient, and a working copy of it in blocks for the network.

    `z` and `gradient` are host arrays: the optimizer, gossip and checkpoints work there. The working copy lies on the
    device, in the precision of the job. A block that needs no conversion shares its memory with `z`.

    Attributes:
        vector: [P + M + E + 2 P] float32: `z`, E extra values for the learner, and the optimizer's two moments. They
            are adjacent so that a message is one slice.
        z: [P + M] float32: P parameters, then M statistics of the normalisation. Call `refresh` after a change.
        gradient: [P + M + E] float32.
        num_parameters: P.
        working: Working copy, one array per block.
        gradient_views: `gradient` as arrays of the same shapes.
    """

    def __init__(
        self,
        blocks: Sequence[Block],
        precision: torch.dtype,
        device: torch.device,
        seed: int,
        num_statistics: int = 0,
        num_extra: int = 0,
    ) -> None:
        sizes = [block.size for block in blocks]
        self.num_parameters = size = sum(sizes)
        # A GPU copies pinned memory at the full speed of the bus.
        vector, gradient = (
            torch.zeros(copies * size + num_statistics + num_extra, pin_memory=device.type == "cuda")
            for copies in (3, 1)
        )
        self._parameters = vector[:size]
        generator = torch.Generator().manual_seed(seed)
        self._parameters.copy_(torch.cat([_initial_value(block, generator).flatten() for block in blocks]))
        self.vector: np.ndarray = vector.numpy()
        self.z = self.vector[: size + num_statistics]
        self.gradient: np.ndarray = gradient.numpy()
        self._blocks = blocks
        self.working: list[Array] = []
        self.gradient_views: list[Array] = []
        self._converted: list[tuple[Array, Array, float]] = []
        splits = torch.split(self._parameters, sizes), torch.split(gradient[:size], sizes)
        for block, *parts in zip(blocks, *splits, strict=True):
            views = [part.view(block.shape).permute(block.axes or tuple(range(len(block.shape)))) for part in parts]
            z: Array = views[0]
            if block.is_numpy:
                z = z.numpy()
                working = z if block.scale == 1 else z.copy()
            else:
                dtype = precision if block.low_precision else torch.float32
                working = z.to(device, dtype, copy=block.scale != 1).contiguous()
            self.working.append(working)
            self.gradient_views.append(views[1].numpy() if block.is_numpy else views[1])
            if working is not z:
                self._converted.append((working, z, block.scale))
        self._scaled_gradients = [
            (view, block.scale) for block, view in zip(blocks, self.gradient_views, strict=True) if block.scale != 1
        ]
        self.refresh()

    def blocks(self) -> list[torch.Tensor]:
        """Return a float32 copy of each block of `z`, in the shape `Block.shape`."""
        parts = torch.split(self._parameters.clone(), [block.size for block in self._blocks])
        return [part.view(block.shape) for part, block in zip(parts, self._blocks, strict=True)]

    def refresh(self) -> None:
        """Copy `z` to the working copy."""
        for working, z, scale in self._converted:
            working[...] = z if scale == 1 else z * scale

    def unscale_gradient(self) -> None:
        """Multiply gradients by `Block.scale`: layers write them with respect to the working copy, not to `z`."""
        for view, scale in self._scaled_gradients:
            view *= scale  # noqa: PLW2901


@compiled
def lerp(z: Vector, other: ReadOnlyVector, share: Float32) -> None:
    """Move `z`, [P] float32, in place to z + share (other - z), in one pass over memory."""
    for i in range(len(z)):
        z[i] += share * (other[i] - z[i])


def _initial_value(block: Block, generator: torch.Generator) -> torch.Tensor:
    if block.initial is not None:
        return block.initial
    weight = torch.zeros(block.shape)
    return torch.nn.init.orthogonal_(weight, block.gain, generator) if block.gain else weight
