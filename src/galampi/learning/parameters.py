"""The parameters of a network as one flat vector, which gossip, the optimizer and checkpoints work on."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch


@dataclass(frozen=True)
class Block:
    """A tensor inside the flat vector.

    Attributes:
        shape: Shape in the vector, outputs first.
        gain: Gain of the orthogonal initial value; with 0 the block starts at zero.
        low_precision: Whether the working copy has the precision of the job instead of float32. Such blocks come first.
        axes: Order of the axes in the working copy; empty for the order in the vector.
        scale: Factor between the vector and the working copy.
        initial: Initial value, instead of an orthogonal one.
    """

    shape: tuple[int, ...]
    gain: float = 0.0
    low_precision: bool = False
    axes: tuple[int, ...] = ()
    scale: float = 1.0
    initial: torch.Tensor | None = None

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)


class FlatParameters:
    """The flat vector `z`, its gradient, and a working copy of it as tensors for the network.

    `z` and `gradient` are host arrays: the optimizer, gossip and checkpoints work there. The working copy lies on the
    device, in the precision of the job.

    Attributes:
        z: [P + M] float32: P parameters, then M numbers that no network computes with. Call `refresh` after a change.
        gradient: [P + M] float32.
        num_parameters: P.
        working: Working copy, one tensor per block.
        gradient_views: `gradient` as tensors of the same shapes.
    """

    def __init__(
        self, blocks: Sequence[Block], precision: torch.dtype, device: torch.device, seed: int, num_more: int = 0
    ) -> None:
        sizes = [block.size for block in blocks]
        num_low = sum(block.low_precision for block in blocks)
        low_size, self.num_parameters = sum(sizes[:num_low]), sum(sizes)
        generator = torch.Generator().manual_seed(seed)
        initial = [*(_initial_value(block, generator).flatten() for block in blocks), torch.zeros(num_more)]
        # A GPU copies pinned memory at the full speed of the bus.
        pinned = device.type == "cuda"
        self._z, gradient = (torch.zeros(self.num_parameters + num_more, pin_memory=pinned) for _ in range(2))
        torch.cat(initial, out=self._z)
        self.z: np.ndarray = self._z.numpy()
        self.gradient: np.ndarray = gradient.numpy()
        # One buffer per precision, so that a refresh is two casts for any number of blocks.
        self._sources = self._z[:low_size], self._z[low_size : self.num_parameters]
        self._low = self._sources[0].to(device, precision, copy=True)
        self._full = self._sources[1].to(device, copy=True)
        buffers = [*torch.split(self._low, sizes[:num_low]), *torch.split(self._full, sizes[num_low:])]
        self._blocks = blocks
        self._z_views, self.gradient_views = (
            [
                part.view(block.shape).permute(block.axes or tuple(range(len(block.shape))))
                for block, part in zip(blocks, torch.split(vector[: self.num_parameters], sizes), strict=True)
            ]
            for vector in (self._z, gradient)
        )
        self.working = [buffer.view(z.shape) for buffer, z in zip(buffers, self._z_views, strict=True)]
        self.refresh()

    def blocks(self) -> list[torch.Tensor]:
        """Return copies of the blocks of the vector, in their shapes there."""
        parts = torch.split(self._z[: self.num_parameters].clone(), [block.size for block in self._blocks])
        return [part.view(block.shape) for part, block in zip(parts, self._blocks, strict=True)]

    def refresh(self) -> None:
        """Copy `z` to the working copy."""
        self._low.copy_(self._sources[0])
        self._full.copy_(self._sources[1])
        for block, tensor, z in zip(self._blocks, self.working, self._z_views, strict=True):
            if block.axes or block.scale != 1:
                tensor.copy_(z * block.scale)

    def set_gradient(self, gradients: Sequence[torch.Tensor]) -> None:
        """Write the gradients of the working tensors into `gradient`; their last axes may be flattened."""
        for block, view, gradient in zip(self._blocks, self.gradient_views, gradients, strict=True):
            view.copy_(gradient.view(view.shape) if block.axes else gradient)
            if block.scale != 1:
                view.mul_(block.scale)


def lerp(z: np.ndarray, other: np.ndarray, share: float) -> None:
    """Move `z`, [P] float32, in place to z + share (other - z), in one pass over memory."""
    torch.from_numpy(z).lerp_(torch.from_numpy(other), share)


def _initial_value(block: Block, generator: torch.Generator) -> torch.Tensor:
    if block.initial is not None:
        return block.initial
    weight = torch.zeros(block.shape)
    return torch.nn.init.orthogonal_(weight, block.gain, generator) if block.gain else weight
