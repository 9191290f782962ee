"""The tensors of a torch script as the flat vector that an exchange works on, and their mean over all ranks."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Any

import numpy as np
import torch
from mpi4py import MPI
from numpy.typing import NDArray
from torch import Tensor

from galampi.errors import UserError
from galampi.runtime.errors_of_ranks import raise_on_all_ranks


class TensorVector:
    """A flat copy of some parameters of an optimizer; a `galampi.gossip.exchange.Participant`.

    The parameters keep their own memory, so they may have any type and device, and the script may change them. The
    vector holds 0 in place of an infinite value, such as one of a mask, and never overwrites that value.

    Attributes:
        values: The vector, float32, or float64 if a parameter is. It is on the host if hooks need it, and otherwise on
            the device of the first parameter.
        message: `values` as an array; if they are on a device, the copy that `prepare_message` makes.
    """

    num_exact, num_rare, num_steps, max_rounds, rank_weight = 0, 0, 1, 1, 1.0
    steps_in_bursts = shares_momentum = False

    def __init__(self, optimizer: torch.optim.Optimizer, tensors: Sequence[Tensor], *, for_hooks: bool) -> None:
        """Copy the parameters `tensors`."""
        self._optimizer, self._tensors, sizes = optimizer, tensors, [each.numel() for each in tensors]
        dtype = torch.float64 if any(each.dtype == torch.float64 for each in tensors) else torch.float32
        self.values = torch.empty(sum(sizes), dtype=dtype, device="cpu" if for_hooks else tensors[0].device)
        self._on_host, self._parts = self.values.cpu(), self._split(self.values)
        self.message = self.z = self.parameters = self._on_host.numpy()
        self.gradient = np.zeros(self.message.size * for_hooks, self.message.dtype)
        self.is_trained = np.repeat([each.requires_grad for each in tensors], sizes)
        self._moments: dict[str, NDArray[Any]] = {}
        self._for_hooks, self._has_changed = for_hooks, False
        self._find_infinities()
        self.read()

    def read(self) -> None:
        """Copy the parameters into the vector."""
        for part, values in zip(self._parts, self._finite_values(), strict=True):
            part.copy_(values)

    def read_edit(self) -> float:
        """Copy the parameters into the vector, and return the length of its change."""
        for part, values in zip(self._parts, self._finite_values(), strict=True):
            part.sub_(values.to(part.device))
        if not np.isfinite(length := float(torch.linalg.vector_norm(self.values))):
            self._find_infinities()
        self.read()
        return length

    def read_step(self, factor: float) -> None:
        """Add the optimizer's step, times a factor, to the vector."""
        if factor == 1:
            self.read()
            return
        for part, values in zip(self._parts, self._finite_values(), strict=True):
            part.lerp_(values.to(part), factor)

    def write(self) -> None:
        """Copy the vector into the parameters, and the moments that a hook has asked for into the optimizer."""
        for name, flat in self._moments.items():
            for moment, part in self._moment_parts(name, flat):
                moment.copy_(part)
        self._moments = {}
        if not (self._for_hooks or self._has_changed):
            return
        for part, tensor, is_masked in zip(self._parts, self._tensors, self._are_masked, strict=True):
            tensor.detach().copy_(torch.where(tensor.isinf(), tensor, part.to(tensor)) if is_masked else part)
        self._has_changed = False
        if any(each.dtype != self.values.dtype for each in self._tensors):
            self.read()  # Otherwise the rounding would look like an edit.

    def lerp(self, z: NDArray[Any], other: NDArray[Any], share: float) -> None:
        """Average a message into the vector, on its device; see `galampi.gossip.averaging.lerp`."""
        self.values[: other.size].lerp_(torch.from_numpy(other).to(self.values.device), share)
        self._has_changed = True

    def prepare_message(self) -> bool:
        """Bring `message` up to date, and return True."""
        if self._on_host is not self.values:
            self._on_host.copy_(self.values)
        return True

    def read_gradient(self) -> None:
        """Copy the gradients of the parameters into `gradient`."""
        for part, tensor in zip(self._split(torch.from_numpy(self.gradient)), self._tensors, strict=True):
            part.zero_() if tensor.grad is None else part.copy_(tensor.grad.detach().to_dense())

    def write_gradient(self) -> None:
        """Copy `gradient` back. A parameter that had no gradient keeps none if its part is 0."""
        for part, tensor in zip(self._split(torch.from_numpy(self.gradient)), self._tensors, strict=True):
            if tensor.grad is not None and tensor.grad.is_sparse:
                tensor.grad = part.to(tensor).to_sparse(tensor.grad.sparse_dim())
            elif tensor.grad is not None or (tensor.requires_grad and part.any()):
                tensor.grad = torch.empty_like(tensor).copy_(part)

    def optimizer_moments(self) -> Mapping[str, NDArray[Any]]:
        """Return each entry of the optimizer's state that has the shapes of the parameters, in the vector's layout."""
        names = dict.fromkeys(name for each in self._tensors for name in self._optimizer.state.get(each, ()))
        for name in names if not self._moments else ():
            for moment, part in self._moment_parts(name, flat := np.zeros_like(self.message)):
                part.copy_(moment)
                self._moments[name] = flat
        return self._moments

    def compare_gradient(self, message: NDArray[Any]) -> None:
        """Do nothing: these messages hold only parameters."""

    def state(self) -> dict[str, NDArray[Any]]:
        """Return nothing: the script saves its own state."""
        return {}

    def load_state(self, state: dict[str, NDArray[Any]]) -> None:
        """Do nothing."""

    def _moment_parts(self, name: str, flat: NDArray[Any]) -> Iterator[tuple[Tensor, Tensor]]:
        for part, tensor in zip(self._split(torch.from_numpy(flat)), self._tensors, strict=True):
            moment = self._optimizer.state.get(tensor, {}).get(name)
            if isinstance(moment, Tensor) and moment.shape == part.shape and not moment.is_sparse and name != "step":
                yield moment, part

    def _split(self, vector: Tensor) -> list[Tensor]:
        parts = torch.split(vector, [each.numel() for each in self._tensors])
        return [part.view(tensor.shape) for part, tensor in zip(parts, self._tensors, strict=True)]

    def _find_infinities(self) -> None:
        self._are_masked = [bool(each.isinf().any()) for each in self._tensors]

    def _finite_values(self) -> Iterator[Tensor]:
        for tensor, is_masked in zip(self._tensors, self._are_masked, strict=True):
            yield tensor.detach().masked_fill(tensor.isinf(), 0) if is_masked else tensor.detach()


def average_tensors(comm: MPI.Intracomm, tensors: Sequence[Tensor], weight: float) -> None:
    """Replace tensors by their weighted means over all ranks. Collective over comm.

    Values that are equal on all ranks stay exactly as they are. Tensors other than floats come from the heaviest rank,
    as do all if no rank has any weight.

    Raises:
        UserError: On every rank: the tensors of the ranks differ in number, shape or type.
    """
    own = [describe(each) for each in tensors]
    first = comm.bcast(own)
    with raise_on_all_ranks(comm):
        for index, (found, expected) in enumerate(zip_longest(own, first, fillvalue="missing")):
            if found != expected:
                raise UserError(
                    f"GossipOptimizer: averaged parameter {index} is {found} on rank {comm.rank}, and {expected} on "
                    "rank 0; must be the same on all ranks, or be in `local`"
                )
    weights = np.array(comm.allgather(weight))
    root = int(weights.argmax())
    for tensor in tensors:
        values = tensor.detach().cpu().flatten()
        mean = values.clone(memory_format=torch.contiguous_format)
        comm.Bcast(mean.view(torch.uint8).numpy(), root)
        if tensor.is_floating_point() and np.count_nonzero(weights) > 1:
            counts = (values != mean) & mean.isfinite() & (weight > 0)
            change = torch.where(counts, values.double() - mean.double(), 0) * float(weight / weights.sum())
            comm.Allreduce(MPI.IN_PLACE, change.numpy())
            comm.Bcast((mean := (mean.double() + change).to(mean.dtype)).view(torch.uint8).numpy(), root)
        if not torch.equal(values, mean):
            tensor.detach().copy_(mean.view(tensor.shape))


def describe(tensor: Tensor) -> str:
    """Return the type and the shape of a tensor, for a message."""
    return f"a {tensor.dtype} tensor of shape {list(tensor.shape)}"
