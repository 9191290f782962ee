"""Ends training before a gradient with NaN or infinity reaches the parameters.

`environments/nan_check.py` checks the results of simulators.
"""

import math

import numpy as np

from galampi.errors import UserError
from galampi.job import Job
from galampi.learning.vectors import norm


def finite_norm(gradient: np.ndarray, job: Job) -> float:
    """Return the norm of a gradient [P]; unless it is finite, raise UserError with the possible causes."""
    if math.isfinite(result := norm(gradient)):
        return result
    own = {f"learner.{key}": name for key, name in job.learner.modules.items() if key != "optimizer"}
    own["network.distribution"] = job.network.distribution
    suspects = " or ".join(f"{key} {name!r}" for key, name in own.items() if name)
    raise UserError(
        f"the norm of the gradient is {result}: "
        + (f"{suspects} may have a derivative that is not finite, as sqrt(0) has; or " if suspects else "")
        + f"training has diverged; learner.learning_rate ({job.learner.learning_rate:g}) may be too high, rewards may "
        "be too large (see learner.normalize_returns), or your own network may return NaN or infinity"
    )
