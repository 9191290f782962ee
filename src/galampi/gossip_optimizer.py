"""Asynchronous push-sum around any torch optimizer, for scripts that have their own training loop."""

import atexit
import sys
import time
from collections.abc import Callable, Iterable
from itertools import zip_longest
from typing import Any, NoReturn, Self

import torch
from mpi4py import MPI

from galampi import exit_codes
from galampi.errors import UserError, shorten
from galampi.gossip.averaging import PushSum
from galampi.gossip.exchange import Gossip
from galampi.gossip.mpi_mailboxes import Mailboxes
from galampi.gossip.topology import Graph, load_topology
from galampi.runtime.errors_of_ranks import check_ranks_share_world, raise_on_all_ranks
from galampi.runtime.mpi_start import end_job

_IDLE_PERIOD_S = 1e-3
"""Time between two exchanges of a rank that waits in `close`."""

_open: list[GossipOptimizer] = []
"""Optimizers that are not closed yet, the oldest first."""


class GossipOptimizer(torch.optim.Optimizer):
    """An optimizer whose ranks average their parameters by push-sum, and never wait for each other in `step`.

        optimizer = galampi.GossipOptimizer(optimizer)
        ...  # the usual training loop
        optimizer.close()

    It is also a context manager. Parameter groups, state and hooks are those of the wrapped optimizer, and stay on
    their rank, as do the model's buffers.

    Parameters may have any real floating-point type; messages hold float32, or float64 if a parameter does. An
    optimizer that is still open when the script ends is closed then. After catching an exception from a `with` block,
    call `close` yourself.

    Attributes:
        optimizer: The wrapped optimizer.
        gossip: This rank's exchange, with its numbers of messages.
    """

    # GradScaler must unscale the gradients itself. A fused optimizer would not see a scale that is set on its wrapper.
    _step_supports_amp_scaling = False

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        *,
        local: Iterable[torch.Tensor] = (),
        topology: str | Graph | Callable[[int], Graph] = "exponential",
        comm: MPI.Intracomm = MPI.COMM_WORLD,
    ) -> None:
        """Copy the parameters of rank 0 to all ranks, and join the exchange. Collective over comm.

        Args:
            optimizer: Any torch optimizer.
            local: Parameters of the optimizer that never leave their rank, such as `model.head.parameters()`.
            topology: A value of `gossip.topology`; a list, dict or networkx graph of each rank's out-peers; or a
                function of the number of ranks that returns such a graph.
            comm: Ranks that train together.

        Raises:
            UserError: On every rank: an argument is not allowed, or the ranks' parameters differ in shape or type.
        """
        check_ranks_share_world()
        with raise_on_all_ranks(comm):
            self._shared = _shared_parameters(optimizer, local)
            graph = topology(comm.size) if callable(topology) else topology
            if isinstance(graph, str):
                graph = load_topology(graph, comm.size)
        _check_equal_parameters(comm, self._shared)
        self.optimizer, self._num_tensors = optimizer, len(_parameters(optimizer))

        # The parameters keep their own memory, so they may have any type and device, and the script may change them.
        sizes = [parameter.numel() for parameter in self._shared]
        is_double = any(parameter.dtype == torch.float64 for parameter in self._shared)
        vector = torch.empty(sum(sizes), dtype=torch.float64 if is_double else torch.float32, device="cpu")
        self._z = vector.numpy()
        parts = zip(torch.split(vector, sizes), self._shared, strict=True)
        self._parts = [part.view(parameter.shape) for part, parameter in parts]

        self._mailboxes = Mailboxes(comm, graph, self._z.size, dtype=self._z.dtype)
        self.gossip = Gossip(self._mailboxes, PushSum())
        self._comm = comm.Dup()
        self._read_parameters()
        self._comm.Bcast(self._z)
        self._write_parameters()
        _open.append(self)

    def step(self, *args: Any, **kwargs: Any) -> Any:
        """Average the messages that have arrived, take the optimizer's step, and send. One-sided; does not wait.

        Push-sum's factor multiplies the change of the parameters. So it suits any optimizer, and leaves the learning
        rate to the schedulers. The arguments, such as a closure, and the result are those of the optimizer's `step`.

        Raises:
            UserError: This optimizer is closed, or its number of parameters has changed.
        """
        if self not in _open:
            raise UserError("GossipOptimizer: step() after close(); to train on, wrap its `optimizer` again")
        if len(_parameters(self.optimizer)) != self._num_tensors:
            raise UserError(
                "GossipOptimizer: parameters cannot be added or removed; close() it, and wrap its `optimizer` again"
            )
        self._read_parameters()
        weight = self.gossip.mixing.weight
        factor = self.gossip.before_step(self._z)
        if self.gossip.mixing.weight != weight:  # A message has arrived.
            self._write_parameters()
        loss = self.optimizer.step(*args, **kwargs)
        for part, parameter in zip(self._parts, self._shared, strict=True):
            part.lerp_(parameter.detach().to(part), factor)
        self._write_parameters()
        self.gossip.after_step(self._z)
        return loss

    def close(self) -> None:
        """Wait for all ranks, and give each the mean of their parameters. Collective; a second call does nothing."""
        if self not in _open:
            return
        _open.remove(self)
        comm, z = self._comm, self._z
        self._read_parameters()
        # A rank that only received would collect all the weight, and the others would lengthen their steps to match.
        all_have_arrived = comm.Ibarrier()
        while not all_have_arrived.Test():
            self.gossip.step(z)
            time.sleep(_IDLE_PERIOD_S)
        self.gossip.drain(z)
        self._mailboxes.free()

        # Average the differences from rank 0, so that rounding leaves equal values, such as frozen ones, as they are.
        first = z.copy()
        comm.Bcast(first)
        comm.Reduce((z - first) * float(self.gossip.mixing.weight / comm.size), z)
        z += first
        comm.Bcast(z)
        comm.Free()
        self._write_parameters()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Close, unless there is an exception: it must not wait until the other ranks have finished training."""
        if error is None:
            self.close()

    def zero_grad(self, *args: Any, **kwargs: Any) -> None:
        """Reset the gradients."""
        self.optimizer.zero_grad(*args, **kwargs)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the wrapped optimizer, which also loads without gossip. Local."""
        return self.optimizer.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the wrapped optimizer. Local."""
        self.optimizer.load_state_dict(state_dict)

    def __getattr__(self, name: str) -> Any:
        """Return the wrapped optimizer's attribute, such as `param_groups` or `state`."""
        return getattr(object.__getattribute__(self, "optimizer"), name)

    def __getstate__(self) -> NoReturn:
        raise UserError("GossipOptimizer: cannot be copied or pickled; save its state_dict()")

    def _read_parameters(self) -> None:
        for part, parameter in zip(self._parts, self._shared, strict=True):
            part.copy_(parameter.detach())

    def _write_parameters(self) -> None:
        for part, parameter in zip(self._parts, self._shared, strict=True):
            parameter.detach().copy_(part)


@atexit.register
def _leave_no_rank_waiting() -> None:
    """End the job after an uncaught exception. Otherwise close the optimizers that the script has left open."""
    if hasattr(sys, "last_value"):
        end_job(exit_codes.FAILED)
    while _open and not MPI.Is_finalized():
        _open[0].close()


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _shared_parameters(optimizer: torch.optim.Optimizer, local: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Return the parameters that ranks average, a tied one only once. Raise UserError for a wrong argument."""
    if not isinstance(optimizer, torch.optim.Optimizer) or isinstance(optimizer, GossipOptimizer):
        raise UserError(f"GossipOptimizer: got a {type(optimizer).__name__}; must be a torch optimizer without gossip")
    parameters = {id(parameter): parameter for parameter in _parameters(optimizer)}
    left_out = list(local) if isinstance(local, Iterable) and not isinstance(local, torch.Tensor | str) else [local]
    for each in left_out:
        if id(each) not in parameters:
            found = _describe(each) if isinstance(each, torch.Tensor) else shorten(" ".join(repr(each).split()))
            raise UserError(
                f"GossipOptimizer: `local` holds {found}; must hold only parameters of the optimizer, such as "
                "model.head.parameters()"
            )
    for each in left_out:
        parameters.pop(id(each), None)
    if not parameters:
        raise UserError("GossipOptimizer: `local` holds all parameters of the optimizer; must leave one to average")
    for each in parameters.values():
        if torch.nn.parameter.is_lazy(each) or each.is_meta:
            raise UserError("GossipOptimizer: a parameter has no values yet; initialise a lazy or meta module first")
        if not each.is_floating_point() or each.layout != torch.strided:
            raise UserError(
                f"GossipOptimizer: a parameter is {_describe(each)}; must be dense, real and floating-point, or be "
                "in `local`"
            )
    return list(parameters.values())


def _check_equal_parameters(comm: MPI.Intracomm, parameters: list[torch.Tensor]) -> None:
    """Raise UserError on every rank unless all have parameters of the same shapes and types. Collective over comm."""
    own = [_describe(parameter) for parameter in parameters]
    first = comm.bcast(own)
    with raise_on_all_ranks(comm):
        for index, (found, expected) in enumerate(zip_longest(own, first, fillvalue="missing")):
            if found != expected:
                raise UserError(
                    f"GossipOptimizer: averaged parameter {index} is {found} on rank {comm.rank}, and {expected} on "
                    "rank 0; must be the same on all ranks, or be in `local`"
                )


def _describe(tensor: torch.Tensor) -> str:
    return f"a {tensor.dtype} tensor of shape {list(tensor.shape)}"
