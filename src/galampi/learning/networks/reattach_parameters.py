"""Keeps the parameters of users' modules attached to the flat vector."""

import torch
from torch import Tensor, nn

from galampi.errors import UserError
from galampi.learning.flat_vector import FlatVector, WorkingCopies


class Attachments:
    """Parameters that `parameter.data = ...`, or `flatten_parameters()` on a GPU, may give other memory."""

    def __init__(self, vector: FlatVector) -> None:
        self._vector = vector
        self._watched: list[tuple[str, nn.Module, str, nn.Parameter, Tensor]] = []

    def watch(self, subject: str, module: nn.Module, copies: WorkingCopies | None = None) -> None:
        """Watch the attached parameters of a module; `subject` begins its errors."""
        for owner in module.modules():
            for name, parameter in owner.named_parameters(recurse=False):
                if (view := self._vector.views.get(parameter)) is None:
                    raise _replaced(subject, name)
                self._watched.append((subject, owner, name, parameter, copies.of(view) if copies else view))

    def restore(self) -> None:
        """Move assigned values into the vector, before that changes; raise UserError if a parameter was replaced."""
        for subject, owner, name, parameter, memory in self._watched:
            if owner._parameters.get(name) is not parameter or parameter.shape != memory.shape:
                raise _replaced(subject, name)
            if parameter.data_ptr() != memory.data_ptr():
                view, assigned = self._vector.views[parameter], parameter.detach().to(memory)
                # Values that are unchanged keep the digits that a working copy lacks.
                view.copy_(torch.where((assigned == memory).cpu(), view, assigned.cpu()))
                parameter.data = memory.copy_(assigned)


def _replaced(subject: str, name: str) -> UserError:
    return UserError(f"{subject}, which replaces its parameter {name!r}; must change its values in place")
