"""The state of a learner as one flat vector, which gossip, the optimizer and checkpoints work on."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Literal, get_args

import numpy as np
import torch
from torch import Tensor, nn

from galampi.learning.local_parameters import LocalParameters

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


class FlatVector:
    """Named parts of one float32 vector on the host. They are adjacent, so that a message is one slice.

    The gradient has the parts `WITH_GRADIENT`. For running moments it holds the means of the last batch, so
    that allreduce averages these too.

    Attributes:
        views: Values of each attached parameter, as a view of the vector.
        gradients: Gradient of each attached parameter, as a view of the gradient.
        local: Parameters that ranks do not average.
    """

    def __init__(self, sizes: Mapping[Part, int], *, pins_memory: bool = False) -> None:
        """Allocate zeros; parts without a size are empty. A GPU copies pinned memory at the full speed of the bus."""
        ends = accumulate((sizes.get(part, 0) for part in PARTS), initial=0)
        self._bounds = dict(zip(PARTS, pairwise(ends), strict=True))
        self._values = torch.zeros(self.span(*PARTS).stop, pin_memory=pins_memory).numpy()
        self._gradient = torch.zeros(self.span(*WITH_GRADIENT).stop, pin_memory=pins_memory).numpy()
        self.views: dict[Tensor, Tensor] = {}
        self.gradients: dict[Tensor, Tensor] = {}
        self._spans: dict[Tensor, slice] = {}
        self.local = LocalParameters()

    def span(self, *parts: Part) -> slice:
        """Return the indices of adjacent parts."""
        if any(PARTS.index(right) != PARTS.index(left) + 1 for left, right in pairwise(parts)):
            raise ValueError(f"the parts {parts} are not adjacent")
        return slice(self._bounds[parts[0]][0], self._bounds[parts[-1]][1])

    def values(self, *parts: Part) -> np.ndarray:
        """Return a view of adjacent parts."""
        return self._values[self.span(*parts)]

    def gradient(self, *parts: Part) -> np.ndarray:
        """Return the same view of the gradient."""
        return self._gradient[self.span(*parts)]

    def message(self, *, with_optimizer: bool) -> np.ndarray:
        """Return a view of the parts that gossip averages."""
        return self.values(*(PARTS if with_optimizer else PARTS[:-1]))

    def attach(self, part: Part, parameters: Iterable[nn.Parameter], channels_last: Collection[Tensor] = ()) -> None:
        """Move parameters into a part, one after the other; they keep their shapes and values.

        The weights in `channels_last`, [out, in, height, width], lie in the order [out, height, width, in].
        """
        start, moved = 0, set(channels_last)
        for parameter in parameters:
            own = slice(start, start := start + parameter.numel())
            self._spans[parameter] = slice(self._bounds[part][0] + own.start, self._bounds[part][0] + own.stop)
            for views, vector in ((self.views, self.values(part)), (self.gradients, self.gradient(part))):
                flat = torch.from_numpy(vector[own])
                views[parameter] = (
                    flat.view(parameter.movedim(1, -1).shape).movedim(-1, 1)
                    if parameter in moved
                    else flat.view(parameter.shape)
                )
            parameter.data = self.views[parameter].copy_(parameter.detach())

    def keep_local(self, patterns: Sequence[str], parameters: Iterable[tuple[str, Tensor]]) -> None:
        """Choose the local parameters among the attached ones, before an optimizer attaches; the last name counts."""
        self.local.choose(patterns, {each: (name, self._spans[each]) for name, each in parameters})
        self.local.keep(self._values, self._gradient)


class WorkingCopies:
    """Copies of parameters on another device, or in another precision or layout than the flat vector."""

    def __init__(self) -> None:
        self._copies: list[tuple[Tensor, Tensor, float]] = []

    def add(self, view: Tensor, device: torch.device, dtype: torch.dtype, scale: float = 1.0) -> Tensor:
        """Return a contiguous copy of a view times `scale`; the view itself if it needs no conversion."""
        copy = (view if scale == 1 else view * scale).to(device, dtype).contiguous()
        if copy is not view:
            self._copies.append((copy, view, scale))
        return copy

    def of(self, view: Tensor) -> Tensor:
        """Return the result of `add` for a view."""
        return next((copy for copy, original, _ in self._copies if original is view), view)

    def refresh(self) -> None:
        """Copy the current values of the flat vector."""
        for copy, view, scale in self._copies:
            copy.copy_(view if scale == 1 else view * scale)


def count_values(parameters: Iterable[Tensor]) -> int:
    """Return the number of values in some parameters."""
    return sum(parameter.numel() for parameter in parameters)
