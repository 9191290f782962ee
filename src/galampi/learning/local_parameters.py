"""The parameters of `gossip.local`, which each rank keeps for its own task."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase

import numpy as np
from torch import Tensor

from galampi.errors import UserError


class LocalParameters:
    """Local parameters with their gradients and optimizer state. They are 0 while a rank exchanges with others.

    A message thus keeps its layout, and no method of exchange needs to know about them.

    Attributes:
        spans: Place of each local parameter among all parameters of the flat vector.
    """

    def __init__(self) -> None:
        self.spans: dict[Tensor, slice] = {}
        self._arrays: list[np.ndarray] = []

    def choose(self, patterns: Sequence[str], named: Mapping[Tensor, tuple[str, slice]]) -> None:
        """Choose by name among parameters and their spans; raise UserError for a pattern without a match.

        A pattern may have the wildcards of a shell. The name of a module stands for all its parameters.
        """
        for pattern in patterns:
            found = {
                parameter: span
                for parameter, (name, span) in named.items()
                if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")
            }
            if not found:
                names = ", ".join(dict.fromkeys(name for name, _ in named.values()))
                raise UserError(f"gossip.local has {pattern!r}, which matches no parameter; their names are {names}")
            self.spans |= found
        if patterns and all(each in self.spans or not each.requires_grad for each in named):
            raise UserError(
                f"gossip.local is {list(patterns)}, which matches all parameters; must leave some to average, or set "
                "gossip.method to 'none'"
            )

    def keep(self, *vectors: np.ndarray) -> None:
        """Keep the local entries of vectors on this rank. Each has the layout of all parameters, or of the first."""
        self._arrays += [vector[span] for vector in vectors for span in self.spans.values()]

    def keep_state(self, start: int, *tensors: Tensor) -> None:
        """Keep whole tensors on this rank, if they belong to a local parameter; `start` is an index within that."""
        if any(span.start <= start < span.stop for span in self.spans.values()):
            self._arrays += [each.numpy() for each in tensors]

    def indices(self, part: slice) -> np.ndarray:
        """Return the indices [L] of the local values within a part of the flat vector."""
        spans = (span for span in self.spans.values() if part.start <= span.start < part.stop)
        return np.asarray(np.r_[:0, *spans] - part.start)

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Set all that is local to 0, and restore it afterwards."""
        copies = [each.copy() for each in self._arrays]
        for each in self._arrays:
            each.fill(0)
        try:
            yield
        finally:
            for each, copy in zip(self._arrays, copies, strict=True):
                each[...] = copy
