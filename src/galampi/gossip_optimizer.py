"""Gossip, or any other method, around a torch optimizer, for scripts that have their own training loop."""

import atexit
import math
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any, NoReturn, Self

import numpy as np
import torch
from mpi4py import MPI

from galampi import exit_codes
from galampi.errors import UserError, shorten
from galampi.gossip.averaging import PushSum, StepScale
from galampi.gossip.exchange import METHOD_STATE, Exchange
from galampi.gossip.methods import Method
from galampi.gossip.topology import Graph, Topology, from_function, load_topology
from galampi.job.own_method import settings_of_script
from galampi.runtime.errors_of_ranks import check_ranks_share_world, raise_on_all_ranks
from galampi.runtime.mpi_start import ExitWatch, end_job, prepare_child_processes
from galampi.tensor_vector import TensorVector, average_tensors, describe

_IDLE_PERIOD_S = 1e-3
"""Time between two exchanges of a rank that waits in `close`."""

_open: list[GossipOptimizer] = []
"""Optimizers that are not closed yet, the oldest first."""
_exit = ExitWatch()
prepare_child_processes()


class _PlainSteps(StepScale):
    """Leaves each step as it is. A longer one could diverge at a learning rate that is stable without gossip."""

    def next(self, weight: float) -> float:
        return 1.0


def _forward(name: str) -> Any:
    """Return a property for an attribute of the wrapped optimizer. Checks of protocols do not ask `__getattr__`."""
    return property(
        lambda self: getattr(self.optimizer, name), lambda self, value: setattr(self.optimizer, name, value)
    )


class GossipOptimizer(torch.optim.Optimizer):
    """An optimizer whose ranks learn one model together. With the default method, `step` never waits for a rank.

        optimizer = galampi.GossipOptimizer(optimizer, model)
        ...  # the usual training loop
        optimizer.close()

    It is also a context manager. Parameter groups, state and hooks are those of the wrapped optimizer.

    Parameters may have any real floating-point type; messages hold float32, or float64 if a parameter does. An
    optimizer that is still open when the script ends is closed then, unless the script fails, which ends all ranks.
    After catching an exception from a `with` block, call `close` yourself.

    Attributes:
        optimizer: The wrapped optimizer.
        gossip: This rank's push-sum, with its numbers of messages.
    """

    # GradScaler must unscale the gradients itself. A fused optimizer would not see a scale that is set on its wrapper.
    _step_supports_amp_scaling = False
    param_groups, state, defaults = map(_forward, ("param_groups", "state", "defaults"))

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module | None = None,
        *,
        method: str | type[Method] = "push-sum",
        local: Iterable[torch.Tensor] = (),
        topology: str | Graph | Callable[..., Graph] = "exponential",
        comm: MPI.Intracomm = MPI.COMM_WORLD,
        **settings: Any,
    ) -> None:
        """Copy the parameters of rank 0 to all ranks, and join the exchange. Collective over comm.

        Args:
            optimizer: Any torch optimizer.
            model: Its module. Buffers, and parameters outside the optimizer, then start and end equal on all ranks.
            method: A subclass of `galampi.gossip.Method`, or a value of `gossip.method`.
            local: Parameters and buffers that never leave their rank, such as `model.head.parameters()`.
            topology: A value of `gossip.topology`; a list, dict or networkx graph of each rank's out-peers; or a
                function that returns such a graph, of the number of ranks and optionally the round.
            comm: Ranks that train together.
            **settings: Settings of the method, such as `every=4` or `message="int8"` for push-sum.

        Raises:
            UserError: On every rank: an argument is not allowed, or the ranks' parameters differ in shape or type.
        """
        check_ranks_share_world()
        with raise_on_all_ranks(comm):
            self._local, self._shared = _split_parameters(optimizer, model, local)
            self._settings, kind = settings_of_script(method, settings)
            if isinstance(topology, str):
                topology = load_topology(topology, comm.size)
            elif callable(topology):
                topology = from_function(topology, comm.size)
            elif not isinstance(topology, Topology):
                topology = Topology(comm.size, graph=topology)
        self.optimizer, self._model, self._num_tensors = optimizer, model, len(_parameters(optimizer))
        self._comm, self._num_steps, self._has_hooks = comm.Dup(), 0, method != "push-sum"
        average_tensors(self._comm, self._tensors(), weight=0)
        self._vector = vector = TensorVector(optimizer, self._shared, for_hooks=self._has_hooks)
        self._exchange = exchange = Exchange(self._comm, self._settings, vector, vector.lerp, bool, topology=topology)
        exchange.start(np.zeros(comm.size, np.int64), 0, 1.0, {}, {}, kind)
        vector.write()
        self.gossip = exchange.gossip
        self.gossip.prepare_send = lambda edge: exchange.mailboxes.are_free([edge]) and vector.prepare_message()
        if isinstance(self.gossip.mixing, PushSum):
            self.gossip.mixing.step_scale = _PlainSteps()
        _open.append(self)

    @property
    def total_steps(self) -> int:
        """Number of steps of all ranks together, as far as this rank has heard. It lets ranks share a budget."""
        return int(self._exchange.mailboxes.progress.sum())

    @property
    def sent_bytes(self) -> int:
        """Bytes that this rank has sent in its steps."""
        return self._exchange.counts["sent_bytes"]

    def step(self, *args: Any, **kwargs: Any) -> Any:
        """Take the optimizer's step between the hooks of the method. By default: receive, step, and send.

        A factor from the method multiplies the change of the parameters. So it suits any optimizer, and leaves the
        learning rate to the schedulers. The arguments and the result are those of the optimizer's `step`.

        Raises:
            UserError: This optimizer is closed, or its number of parameters has changed.
        """
        if self not in _open:
            raise UserError("GossipOptimizer: step() after close(); to train on, wrap its `optimizer` again")
        if len(_parameters(self.optimizer)) != self._num_tensors:
            raise UserError(
                "GossipOptimizer: parameters cannot be added or removed; close() it, and wrap its `optimizer` again"
            )
        vector, exchange = self._vector, self._exchange
        if self._has_hooks and args and callable(args[0]):
            args = _evaluate_now(args[0]), *args[1:]
        elif self._has_hooks and kwargs.get("closure"):
            kwargs["closure"] = _evaluate_now(kwargs["closure"])
        exchange.note_edit(vector.read_edit())
        self._num_steps += 1
        exchange.control.count(self._num_steps)
        if self._has_hooks:
            vector.read_gradient()
        factor = exchange.before_step(self._num_steps, 1, 0.0, bool, float(self.param_groups[0].get("lr") or math.nan))
        if self._has_hooks:
            vector.write_gradient()
        vector.write()
        loss = self.optimizer.step(*args, **kwargs)
        vector.read_step(factor)
        exchange.after_step(0.0)
        vector.write()
        return loss

    def close(self) -> None:
        """Wait for all ranks, and give each the mean of their models. Collective; a second call does nothing.

        Each rank's model counts by the number of its steps. If some ranks have loaded parameters after their last step,
        only those ranks count.
        """
        if self not in _open:
            return
        _open.remove(self)
        vector, exchange, traits = self._vector, self._exchange, self._settings.traits
        exchange.note_edit(vector.read_edit())
        has_loaded = exchange.mailboxes.edited_at > self._num_steps
        if traits.averages_gradients:
            exchange.meet()  # A rank with more steps gets an error, and does not wait forever.
        exchange.control.leave()
        # Pass messages on, so that the graph stays connected for the ranks that still train. The model stays as it is.
        while traits.gossips and not self._settings.repeatable and not exchange.mailboxes.stages.all():
            self.gossip.step(vector.message, self._num_steps)
            time.sleep(_IDLE_PERIOD_S)
        self.gossip.drain(vector.message)
        exchange.close()
        if traits.one_policy:
            counts = has_loaded == self._comm.allreduce(has_loaded, MPI.LOR)
            average_tensors(self._comm, self._tensors(), counts * max(self._num_steps, has_loaded))
        self._comm.Free()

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
        """Return the state of the wrapped optimizer and of the method. It also loads without gossip. Local."""
        of_method = {name: torch.tensor(values) for name, values in self._exchange.state()["method"].items()}
        return self.optimizer.state_dict() | of_method

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the wrapped optimizer, and that of the method if there is one. Local."""
        self.optimizer.load_state_dict(state_dict)
        if names := [name for name in state_dict if name.startswith(METHOD_STATE)]:
            state = {name.removeprefix(METHOD_STATE): state_dict[name].cpu().numpy().copy()[()] for name in names}
            self._exchange.method.load_state(state)

    def __getattr__(self, name: str) -> Any:
        """Return the wrapped optimizer's attribute."""
        return getattr(object.__getattribute__(self, "optimizer"), name)

    def __getstate__(self) -> NoReturn:
        raise UserError("GossipOptimizer: cannot be copied or pickled; save its state_dict()")

    def _tensors(self) -> list[torch.Tensor]:
        """Return the parameters and buffers that start and end equal on all ranks, each once."""
        of_model = self._model.state_dict(keep_vars=True).values() if self._model is not None else ()
        dense = [each for each in of_model if isinstance(each, torch.Tensor) and each.layout == torch.strided]
        return list({id(each): each for each in [*self._shared, *dense] if id(each) not in self._local}.values())


@atexit.register
def _leave_no_rank_waiting() -> None:
    """End the job if the script has failed. Otherwise close the optimizers that it has left open."""
    if hasattr(sys, "last_value") or (_open and _exit.code):
        end_job(_exit.code or exit_codes.FAILED)
    while _open and not MPI.Is_finalized():
        _open[0].close()


def _evaluate_now(closure: Callable[[], Any]) -> Callable[[], Any]:
    """Call a closure, because hooks need its gradient. Return one whose first call only repeats that result."""
    with torch.enable_grad():
        results = [closure()]
    return lambda: results.pop() if results else closure()


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _split_parameters(
    optimizer: torch.optim.Optimizer, model: torch.nn.Module | None, local: Iterable[torch.Tensor]
) -> tuple[set[int], list[torch.Tensor]]:
    """Return the ids of the local tensors, and the parameters that ranks exchange; raise UserError for a mistake."""
    if not isinstance(optimizer, torch.optim.Optimizer) or isinstance(optimizer, GossipOptimizer):
        raise UserError(f"GossipOptimizer: got a {type(optimizer).__name__}; must be a torch optimizer without gossip")
    if not isinstance(model, torch.nn.Module | None):
        raise UserError(f"GossipOptimizer: `model` is a {type(model).__name__}; must be a torch.nn.Module")
    parameters = {id(parameter): parameter for parameter in _parameters(optimizer)}
    known = parameters | {id(each): each for each in ([] if model is None else [*model.parameters(), *model.buffers()])}
    left_out = list(local) if isinstance(local, Iterable) and not isinstance(local, torch.Tensor | str) else [local]
    for each in left_out:
        if id(each) not in known:
            found = describe(each) if isinstance(each, torch.Tensor) else shorten(" ".join(repr(each).split()))
            raise UserError(
                f"GossipOptimizer: `local` holds {found}; must hold only parameters of the optimizer or tensors of "
                "the model, such as model.head.parameters()"
            )
    ids = set(map(id, left_out))
    if not (shared := [each for key, each in parameters.items() if key not in ids]):
        raise UserError("GossipOptimizer: `local` holds all parameters of the optimizer; must leave one to average")
    if any(torch.nn.parameter.is_lazy(each) or each.is_meta for key, each in known.items() if key not in ids):
        raise UserError("GossipOptimizer: a parameter has no values yet; initialise a lazy or meta module first")
    for each in shared:
        if not each.is_floating_point() or each.layout != torch.strided:
            raise UserError(
                f"GossipOptimizer: a parameter is {describe(each)}; must be dense, real and floating-point, or be "
                "in `local`"
            )
    return ids, shared
