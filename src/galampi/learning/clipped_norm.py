"""The norm by which a rank clips its gradient, if the ranks have different tasks or local parameters."""

import math

import numpy as np

from galampi.learning.flat_vector import PARAMETERS, FlatVector
from galampi.learning.vectors import norm

_WINDOW = 100
"""Number of optimizer steps in the running means."""


class ClippedNorm:
    """Turns the norm of a rank's gradient into one that has the same usual size on all ranks.

    If each rank clipped by its own norm, all gradients would get the same length. The ranks would then vote instead
    of average, and a task with small rewards would count as much as one with large rewards. So the norm is scaled by
    sqrt(c / o), where o is the running mean of this rank's squared norms, and c is the mean of o over all ranks.

    Local parameters are left out, because the ranks of allreduce must clip by the very same factor.
    """

    def __init__(self, vector: FlatVector, common: np.ndarray) -> None:
        """`common` is a part of the vector that ranks average, [1] for c; it is empty in a job without tasks."""
        self._local, self._gradient, self._common = vector.local, vector.gradient(*PARAMETERS), common
        self._count, self._own = 0, np.zeros_like(common)

    def __call__(self, gradient_norm: float) -> float:
        """Count the gradient of an optimizer step, whose whole norm is given, and return the norm to clip by."""
        if self._local.spans:
            with self._local.hidden():
                gradient_norm = norm(self._gradient)
        if not (self._common.size and gradient_norm):
            return gradient_norm
        self._count = min(self._count + 1, _WINDOW)
        for mean in (self._own, self._common):
            mean[:] += (gradient_norm**2 - mean) / self._count
        return gradient_norm * math.sqrt(self._common.item() / self._own.item()) if self._own else gradient_norm
