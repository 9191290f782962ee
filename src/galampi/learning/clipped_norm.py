"""The norm by which a rank clips its gradient, if the ranks have different tasks or local parameters."""

from galampi.learning.arrays import Number, Values, divide, minimum, pack, sqrt, unpack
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

    def __init__(self, vector: FlatVector, common: Values) -> None:
        """`common` is a part of the vector that ranks average, [1] for c; it is empty in a job without tasks."""
        self._local, self._gradient, self._common = vector.local, vector.gradient(*PARAMETERS), common
        self._own = vector.zeros(2)  # The number of steps, and o.

    def __call__(self, gradient_norm: Number) -> Number:
        """Count the gradient of an optimizer step, whose whole norm is given, and return the norm to clip by."""
        if self._local.spans:
            with self._local.hidden():
                gradient_norm = norm(self._gradient)
        if not len(self._common):
            return gradient_norm
        (count, own), (common,), counts = unpack(self._own), unpack(self._common), gradient_norm > 0
        count = minimum(count + counts, _WINDOW)
        own, common = (mean + counts * divide(gradient_norm**2 - mean, count) for mean in (own, common))
        pack(self._own, count, own)
        pack(self._common, common)
        return gradient_norm * sqrt(divide(common, own, 1.0))
