"""The state of a learner as one flat vector, which gossip, the optimizer and checkpoints work on."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from fnmatch import fnmatchcase
from itertools import accumulate, pairwise
from typing import Any, Literal, get_args

import torch
from torch import Tensor, nn

from galampi.errors import UserError
from galampi.learning.arrays import Values, copy_of, from_tensor
from galampi.learning.cuda_graphs import Captured

Part = Literal["learner", "policy", "statistics", "learner_statistics", "recent", "learner_notes", "optimizer"]
"""The parts of the vector, in their order. A learner reserves the sizes of its own parts and of the optimizer's.

    learner              parameters that only training needs, such as those of critics
    policy               parameters of the network
    statistics           running moments of observations and returns
    learner_statistics   other running values, which allreduce averages too
    recent               moments of the last few hundred images
    learner_notes        values that only travel with a message, such as a sketch of the gradient
    optimizer            moments of the optimizer
"""
PARTS: tuple[Part, ...] = get_args(Part)
PARAMETERS, WITH_GRADIENT = PARTS[:2], PARTS[:4]
Place = tuple[torch.device, torch.dtype]
"""Device and precision of a computation."""


class FlatVector:
    """Named parts of one float32 vector, on the host or on a device. They are adjacent, so that a message is one slice.

    The gradient has the parts `WITH_GRADIENT`. For running moments it holds the means of the last batch, so
    that allreduce averages these too.

    Attributes:
        views: Values of each attached parameter, as a view of the vector.
        gradients: Gradient of each attached parameter, as a view of the gradient.
        spans: Indices of each attached parameter in the vector.
        local: Parameters that ranks do not average.
        copies: Working copies of parameters.
        device: Device of the vector. On the host its parts are arrays, and elsewhere tensors; see `arrays.py`.
    """

    def __init__(self, sizes: Mapping[Part, int], device: str = "cpu") -> None:
        """Allocate zeros; parts without a size are empty."""
        ends = accumulate((sizes.get(part, 0) for part in PARTS), initial=0)
        self._bounds = dict(zip(PARTS, pairwise(ends), strict=True))
        self.device, self.is_on_host, self._state = torch.device(device), device == "cpu", list[Tensor]()
        self._values, self._gradient = self.zeros(self.span(*PARTS).stop), self.zeros(self.span(*WITH_GRADIENT).stop)
        self.views: dict[Tensor, Tensor] = {}
        self.gradients: dict[Tensor, Tensor] = {}
        self.spans: dict[Tensor, slice] = {}
        self.local, self.copies = LocalParameters(), WorkingCopies()

    def zeros(self, *shape: int, dtype: torch.dtype = torch.float32) -> Values:
        """Allocate further state beside the vector, which `captured` functions may change."""
        self._state.append(torch.zeros(shape, dtype=dtype, device=self.device))
        return from_tensor(self._state[-1])

    def captured(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function of the vector as a CUDA graph; on the host, the function itself."""
        return function if self.is_on_host else Captured(function, self.device, self._state)

    def span(self, *parts: Part) -> slice:
        """Return the indices of adjacent parts."""
        return slice(self._bounds[parts[0]][0], self._bounds[parts[-1]][1])

    def values(self, *parts: Part) -> Values:
        """Return a view of adjacent parts."""
        return self._values[self.span(*parts)]

    def gradient(self, *parts: Part) -> Values:
        """Return the same view of the gradient."""
        return self._gradient[self.span(*parts)]

    def message(self, num_moments: int) -> Values:
        """Return a view of all that gossip averages, which ends with so many values of the optimizer's moments."""
        return self._values[: self.span("optimizer").start + num_moments]

    def attach(self, part: Part, parameters: Iterable[nn.Parameter], channels_last: Collection[Tensor] = ()) -> None:
        """Move parameters into a part, one after the other; they keep their shapes and values.

        The weights in `channels_last`, [out, in, height, width], lie in the order [out, height, width, in].
        """
        start, moved = 0, set(channels_last)
        for parameter in parameters:
            own = slice(start, start := start + parameter.numel())
            self.spans[parameter] = slice(self._bounds[part][0] + own.start, self._bounds[part][0] + own.stop)
            for views, vector in ((self.views, self.values(part)), (self.gradients, self.gradient(part))):
                flat = torch.as_tensor(vector[own])
                views[parameter] = (
                    flat.view(parameter.movedim(1, -1).shape).movedim(-1, 1)
                    if parameter in moved
                    else flat.view(parameter.shape)
                )
            parameter.data = self.views[parameter].copy_(parameter.detach())

    def keep_local(self, patterns: Sequence[str], parameters: Iterable[tuple[str, Tensor]]) -> None:
        """Choose the local parameters by name, before an optimizer attaches; raise UserError if a pattern finds none.

        A pattern may have the wildcards of a shell. The name of a module stands for all its parameters. Of several
        names of one parameter, the last counts.
        """
        names = {each: name for name, each in parameters}
        for pattern in patterns:
            found = [
                each for each, name in names.items() if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")
            ]
            if not found:
                known = ", ".join(dict.fromkeys(names.values()))
                raise UserError(f"gossip.local has {pattern!r}, which matches no parameter; their names are {known}")
            self.local.spans |= {each: self.spans[each] for each in found}
        if patterns and all(each in self.local.spans or not each.requires_grad for each in names):
            raise UserError(
                f"gossip.local is {list(patterns)}, which matches all parameters; must leave some to average, or set "
                "gossip.method to 'none'"
            )
        self.local.keep(self._values, self._gradient)


class LocalParameters:
    """The parameters of `gossip.local`, which each rank keeps for its own task, with gradients and optimizer state.

    They are 0 while a rank exchanges with others. A message thus keeps its layout, and no method of exchange needs to
    know about them.

    Attributes:
        spans: Place of each local parameter among all parameters of the flat vector.
    """

    def __init__(self) -> None:
        self.spans: dict[Tensor, slice] = {}
        self._arrays: list[Values] = []

    def keep(self, *vectors: Values) -> None:
        """Keep the local entries of vectors on this rank. Each has the layout of all parameters, or of the first."""
        self._arrays += [vector[span] for vector in vectors for span in self.spans.values()]

    def keep_state(self, start: int, *tensors: Tensor) -> None:
        """Keep whole tensors on this rank, if they belong to a local parameter; `start` is an index within that."""
        if any(span.start <= start < span.stop for span in self.spans.values()):
            self._arrays += [each.numpy() for each in tensors]

    def hidden(self) -> AbstractContextManager[None]:
        """Set all that is local to 0, and restore it afterwards."""
        return self._hide() if self._arrays else nullcontext()  # Each optimizer step comes here twice.

    @contextmanager
    def _hide(self) -> Iterator[None]:
        copies = [*map(copy_of, self._arrays)]
        for each in self._arrays:
            each[...] = 0
        try:
            yield
        finally:
            for each, copy in zip(self._arrays, copies, strict=True):
                each[...] = copy


class WorkingCopies:
    """Copies of parameters on another device, or in another precision or layout than the flat vector."""

    def __init__(self) -> None:
        self._copies: list[tuple[Tensor, Tensor, float]] = []

    def add(self, view: Tensor, place: Place, scale: float = 1.0) -> Tensor:
        """Return a copy of a view times `scale`, contiguous on the host; the view itself if it needs no conversion."""
        copy = (view if scale == 1 else view * scale).to(*place)
        copy = copy.contiguous() if view.is_cpu else copy
        if copy is not view:
            self._copies.append((copy, view, scale))
        return copy

    def of(self, view: Tensor) -> Tensor:
        """Return the result of `add` for a view."""
        return next((copy for copy, original, _ in self._copies if original is view), view)

    @property
    def tensors(self) -> list[Tensor]:
        """All copies."""
        return [copy for copy, _, _ in self._copies]

    def refresh(self) -> None:
        """Copy the current values of the flat vector."""
        for copy, view, scale in self._copies:
            copy.copy_(view if scale == 1 else view * scale)


def count_values(parameters: Iterable[Tensor]) -> int:
    """Return the number of values in some parameters."""
    return sum(parameter.numel() for parameter in parameters)
