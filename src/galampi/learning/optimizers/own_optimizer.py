"""An optimizer of `torch.optim` or of the user, over the flat vector."""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from galampi.errors import UserError
from galampi.job.user_modules import explain_user_errors
from galampi.learning.flat_vector import PARAMETERS, FlatVector
from galampi.learning.networks.user_network import from_bytes, to_bytes
from galampi.learning.optimizers.optimizer import NamedParameters

_Slot = tuple[int, str, str]
"""Place of a tensor in the state: index of the optimizer, name of the parameter, and key."""


class OwnOptimizer:
    """One or several torch optimizers, with the interface of `Optimizer`.

    They step stand-ins for the parameters: float32, contiguous and on the host, whatever the network computes with.

    With A2C each rank keeps its own state, because pool_gradients applies only to the built-in optimizers.

    Attributes:
        num_moments: Size of the tensors in their state that ranks may average: all real ones but scalars, such as the
            step count.
    """

    decay = 0.999

    def __init__(
        self,
        make: Callable[..., Any],
        subject: str,
        parameters: NamedParameters,
        learning_rate: float,
        *,
        skips_unused: bool = False,
    ) -> None:
        """Try one step on copies, which shows the size of the state; raise UserError if that fails.

        `make(named_parameters, lr=...)` returns the optimizers, and `subject` begins their errors. With `skips_unused`,
        a parameter whose gradient is 0 takes no step, as one without a gradient does in torch.
        """
        self._make, self._subject, self._first_rate, self._skips_unused = make, subject, learning_rate, skips_unused
        self._originals = {name: each for name, each in parameters if each.requires_grad and each.numel()}
        self._create({name: each.detach().contiguous().clone() for name, each in self._originals.items()})
        generator = torch.Generator().manual_seed(0)
        for each in self._parameters.values():
            each.grad = torch.randn(each.shape, generator=generator)
        self._step_all()
        with explain_user_errors(f"{self._subject}, whose state must be tensors and plain values; saving it raises"):
            from_bytes(self._saved())
        self._shapes = {slot: state[slot[2]].shape for slot, state in self._averaged()}
        self.num_moments = sum(map(math.prod, self._shapes.values()))

    def _create(self, values: Mapping[str, Tensor]) -> None:
        self._parameters = {name: nn.Parameter(each) for name, each in values.items()}
        with explain_user_errors(f"{self._subject}, and building it raises"):
            made = self._make(list(self._parameters.items()), lr=self._first_rate)
        self._optimizers = list(made) if isinstance(made, list | tuple) else [made]
        if not all(isinstance(each, torch.optim.Optimizer) for each in self._optimizers):
            raise UserError(
                f"{self._subject}, which returns a {type(made).__name__}; must return a torch.optim.Optimizer, or a "
                "list of them"
            )
        self._first_groups = [dict(group) for group in self._groups()]

    def attach(self, vector: FlatVector) -> None:
        """Use the parameters, the gradient and the zeroed part `optimizer` of a vector."""
        self._values, self._gradient = vector.values(*PARAMETERS), vector.gradient(*PARAMETERS)
        self._views = {name: (vector.views[each], vector.gradients[each]) for name, each in self._originals.items()}
        self._create({name: view.contiguous() for name, (view, _) in self._views.items()})
        self._moments = vector.values("optimizer")
        parts = torch.split(torch.from_numpy(self._moments), [*map(math.prod, self._shapes.values())])
        self._slots = {slot: part.view(shape) for (slot, shape), part in zip(self._shapes.items(), parts, strict=True)}
        self.moments = {f"{name}.{key}": each.numpy().ravel() for (_, name, key), each in self._slots.items()}
        for (_, name, _), moment in self._slots.items():
            if span := vector.local.spans.get(self._originals[name]):
                vector.local.keep_state(span.start, moment)

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the whole state as bytes, and of the moments, which a resume may average."""
        return {"optimizer_state": self._saved(), "optimizer_moments": self._moments.copy()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`, if there is one."""
        if "optimizer_state" in state:
            with explain_user_errors(f"{self._subject}, which does not fit the run:"):
                for optimizer, saved in zip(self._optimizers, from_bytes(state["optimizer_state"]), strict=True):
                    optimizer.load_state_dict(saved)
                self._move_state_into_vector()
                self._moments[:] = state["optimizer_moments"]

    def step(self, learning_rate: float, scale: float = 1.0, clip: float = 1.0, ratio: float = 1.0) -> float:
        """Take a step as `Optimizer.step` does. Weight decay gets the factor `ratio`, which its rate loses."""
        before, rate_factor = self._values.copy(), learning_rate * scale / ratio / self._first_rate
        self._gradient *= ratio * clip
        for group, first in zip(self._groups(), self._first_groups, strict=True):
            for key, factor in (("lr", rate_factor), ("weight_decay", ratio)):
                if first.get(key) and "step_sizes" not in group:
                    group[key] = first[key] * factor
        for name, (view, gradient) in self._views.items():
            _copy_unless_same(view, self._parameters[name].data)
            self._parameters[name].grad = None if self._skips_unused and not gradient.any() else gradient.contiguous()
        # Rprop reads its rate only once, so its steps are scaled afterwards.
        unscaled = [
            (each, each.detach().clone())
            for group in self._groups()
            if "step_sizes" in group
            for each in group["params"]
        ]
        self._step_all()
        for parameter, old in unscaled:
            parameter.data.lerp_(old, 1 - rate_factor)
        for name, (view, _) in self._views.items():
            _copy_unless_same(self._parameters[name].data, view)
        self._move_state_into_vector()
        before -= self._values
        if not math.isfinite(step_norm := float(torch.linalg.vector_norm(torch.from_numpy(before)))):
            raise UserError(f"{self._subject}: the norm of its step is {step_norm}, though the gradient is finite")
        return step_norm

    def _step_all(self) -> None:
        rates = [group.get("lr") for group in self._groups()]
        with explain_user_errors(f"{self._subject}, whose step raises"):
            for optimizer in self._optimizers:
                optimizer.step()
        if rates != [group.get("lr") for group in self._groups()]:
            raise UserError(
                f"{self._subject}, whose lr changes, as by a scheduler; galampi sets lr at every step: use "
                "learner.learning_rate_schedule, or apply your own factor within step()"
            )

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def _saved(self) -> np.ndarray:
        return to_bytes([optimizer.state_dict() for optimizer in self._optimizers])

    def _averaged(self) -> Iterator[tuple[_Slot, dict[str, Any]]]:
        """Yield each tensor of the state that ranks may average: its place, and the dict that holds it."""
        for index, optimizer in enumerate(self._optimizers):
            for name, parameter in self._parameters.items():
                for key, value in (state := optimizer.state.get(parameter, {})).items():
                    is_moment = isinstance(value, Tensor) and value.dtype is torch.float32 and key != "step"
                    if is_moment and (value.ndim or not parameter.ndim):
                        yield (index, name, key), state

    def _move_state_into_vector(self) -> None:
        """Replace new tensors of the state by views of the vector: optimizers create them in their first step."""
        for slot, state in self._averaged():
            view, tensor = self._slots.get(slot), state[slot[2]]
            if view is not None and tensor is not view and tensor.shape == view.shape:
                state[slot[2]] = view.copy_(tensor.detach())


def _copy_unless_same(source: Tensor, target: Tensor) -> None:
    if source.data_ptr() != target.data_ptr():
        target.copy_(source)
