"""Runs the trunks of a network into preallocated arrays, by torch. `fast_paths/` has a faster subclass."""

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from galampi.job.user_modules import explain_user_errors
from galampi.learning.arrays import Values
from galampi.learning.flat_vector import FlatVector, Place
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.user_network import move_buffers
from galampi.learning.normalization.observation_moments import Statistics

Array = np.ndarray | Tensor
"""An activation: a tensor, or an array for compiled layers."""


class TrunkPass:
    """Forward passes of the trunks. The activations are their input, and then the features of each trunk.

    Attributes:
        shapes: Shape and type of each activation of one observation.
        ends: Index of each trunk's features among the activations.
    """

    def __init__(self, network: ActorCritic, vector: FlatVector, scale: float, place: Place) -> None:
        """Move the trunks to a device and a precision; raise UserError if they fail there. Inputs get `scale`."""
        device, precision = network.place = place
        self._network, self._scale, self._device = network, scale, device
        move_buffers(network.trunks, device, precision)
        for parameter in network.trunks.parameters():
            parameter.data = vector.copies.add(vector.views[parameter], place)
        self.shapes = [(network.encoding.shape, torch.float32 if scale == 1 else torch.uint8)]
        self.ends = list(range(1, len(network.trunks) + 1))
        hint = (
            f", in {str(precision).removeprefix('torch.')} on {device}; if it holds constant tensors, register them "
            "with register_buffer(..., persistent=False), so that they get the same device and precision"
        )
        with explain_user_errors("network.kind: the network raises", hint), torch.no_grad():
            self.shapes += [(tuple(each.shape[1:]), precision) for each in self.trace(self.new_activations(2))]

    def new_activations(self, *batch_shape: int) -> list[Array]:
        """Allocate the activations [*batch_shape, ...]."""
        return [torch.zeros(*batch_shape, *shape, dtype=dtype, device=self._device) for shape, dtype in self.shapes]

    def new_input(self, *batch_shape: int) -> Tensor:
        """Allocate only the first activation, and leave it unset."""
        shape, dtype = self.shapes[0]
        return torch.empty(*batch_shape, *shape, dtype=dtype, device=self._device)

    @property
    def row_bytes(self) -> int:
        """Bytes of the activations of one observation."""
        return sum(math.prod(shape) * dtype.itemsize for shape, dtype in self.shapes)

    def arrange(self, observations: Values) -> Values:
        """Return encoded observations [N, ...] as rows [N, length] in the layout of the first activation."""
        return observations.reshape(len(observations), -1)

    def encode(self, observations: Values, out: Array, statistics: Statistics | None = None) -> None:
        """Write encoded observations [N, ...] to `out`, the first activation; normalise them by `statistics`."""
        rows = self.arrange(observations)
        is_in_place = isinstance(out, np.ndarray) or (out.is_cpu and out.dtype is torch.float32)
        if statistics is not None and (is_in_place or isinstance(rows, Tensor)):
            statistics.normalize(rows, (np.asarray(out) if is_in_place else out).reshape(rows.shape))
        elif isinstance(out, np.ndarray):
            out[...] = rows
        else:
            if statistics is not None:
                statistics.normalize(rows, rows := np.empty(rows.shape, np.float32))
            out.copy_(torch.as_tensor(rows).view(out.shape), non_blocking=True)

    @torch.no_grad()
    def forward(self, activations: Sequence[Array], trunks: slice = slice(None)) -> None:
        """Run the selected trunks on the input, `activations[0]`, and fill their activations [N, ...]."""
        for index in range(len(self.ends))[trunks]:
            torch.as_tensor(activations[self.ends[index]]).copy_(self._extract(index, activations))

    def features(self, activations: Sequence[Array]) -> list[Array]:
        """Return the features [N, width] of each trunk, from activations that `forward` has filled."""
        return [activations[end] for end in self.ends]

    def prepare_gradient(self, activations: Sequence[Array]) -> None:
        """Compute the activations that `trace` and `backward` need beside the input: none."""

    def trace(self, activations: Sequence[Array]) -> list[Tensor]:
        """Return the features of each trunk as part of autograd's graph."""
        return [self._extract(index, activations) for index in range(len(self.ends))]

    def backward(self, activations: Sequence[Array], gradients: Sequence[Array | None]) -> None:
        """Continue a backward pass that ends at the results of `trace`. Here autograd reaches the parameters itself."""

    def _extract(self, index: int, activations: Sequence[Array]) -> Tensor:
        observations = torch.as_tensor(activations[0])
        return self._network.extract(index, observations if self._scale == 1 else observations * self._scale)


def to_numpy(x: Array) -> np.ndarray:
    """Return an activation as float32 on the host."""
    return x if isinstance(x, np.ndarray) else x.detach().float().cpu().contiguous().numpy()
