"""Ends training before a gradient with NaN or infinity reaches the parameters.

`environments/nan_check.py` checks the results of simulators.
"""

import math

from torch import Tensor

from galampi.errors import UserError
from galampi.job import Job
from galampi.learning.arrays import Number, Values, copy_if
from galampi.learning.vectors import norm


def finite_norm(gradient: Values, job: Job) -> Number:
    """Return the norm of a gradient [P]. On the host, raise UserError unless it is finite."""
    result = norm(gradient)
    return result if isinstance(result, Tensor) else require_finite(result, job)


def drop_unless_finite(gradient: Values) -> Number:
    """On a device, replace a gradient that is not finite by zeros, and return NaN; otherwise return 0.

    The host learns of it only at the end of the update. Until then, steps and messages must stay finite.
    """
    if not isinstance(gradient, Tensor):
        return 0.0
    flaw = 0 * norm(gradient)
    copy_if(flaw.isnan(), gradient, 0.0)
    return flaw


def require_finite(gradient_norm: float, job: Job) -> float:
    """Return the norm of a gradient; unless it is finite, raise UserError with the possible causes."""
    if math.isfinite(gradient_norm):
        return gradient_norm
    own = {f"learner.{key}": name for key, name in job.learner.modules.items() if key != "optimizer"}
    own["network.distribution"] = job.network.distribution
    suspects = " or ".join(f"{key} {name!r}" for key, name in own.items() if name)
    raise UserError(
        f"the norm of the gradient is {gradient_norm}: "
        + (f"{suspects} may have a derivative that is not finite, as sqrt(0) has; or " if suspects else "")
        + f"training has diverged; learner.learning_rate ({job.learner.learning_rate:g}) may be too high, rewards may "
        "be too large (see learner.normalize_returns), or your own network may return NaN or infinity"
    )
