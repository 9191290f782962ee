"""Checks observations and rewards for NaN and infinity, and holds the errors for invalid results of an environment.

`learning/nan_check.py` checks gradients.
"""

import numpy as np

_MAX_REWARD = float(np.finfo(np.float32).max)


class InvalidResultError(Exception):
    """An environment returned a value that violates its space or gymnasium's API.

    Callers put the subject and the simulator in front of the message, and raise it as a UserError.
    """

    def about(self, subject: str) -> InvalidResultError:
        """Return the same kind of error with a subject, if there is one, in front of its message."""
        return type(self)(f"{subject} {self}".lstrip())


class NotFiniteError(InvalidResultError):
    """An environment returned NaN or infinity, as solvers do when they diverge. It is restarted."""


def check_finite_observation(values: np.ndarray) -> None:
    """Raise NotFiniteError about the first value that is not finite."""
    if not np.isfinite(values).all():
        raise NotFiniteError(f"holds {values[~np.isfinite(values)][0]}; must be finite")


def check_finite_rewards(rewards: np.ndarray) -> None:
    """Raise NotFiniteError about the first of some rewards [K] that is not finite as a float32."""
    is_finite = np.abs(rewards) <= _MAX_REWARD
    if np.count_nonzero(is_finite) < len(rewards):
        raise NotFiniteError(f"the reward is {float(rewards[~is_finite][0])}; must be finite as a float32")
