"""Signs of trouble: values that do not predict the returns, or far exceed them."""

import logging
import math

import numpy as np

from galampi.job import Job
from galampi.learning.normalization.return_moments import MAX_REWARD

log = logging.getLogger(__name__)

_MARGIN = 10
"""Factor by which an estimate may exceed the largest possible return. A network that still learns can overshoot."""


class DivergenceCheck:
    """Compares value estimates with the largest possible return, max |reward| / (1 - gamma), if the job has one."""

    def __init__(self, job: Job, *, has_bonus: bool) -> None:
        max_reward = MAX_REWARD if job.normalizes_returns else 1.0 if job.clips_rewards and not has_bonus else math.inf
        self._max_return = max_reward / (1 - job.learner.gamma) if job.learner.gamma < 1 else math.inf
        self._has_warned = False

    def check(self, values: np.ndarray) -> None:
        """Log a warning for the first value estimate that is far too large."""
        largest = float(np.abs(values).max(initial=0))
        if largest > _MARGIN * self._max_return and not self._has_warned:
            self._has_warned = True
            log.warning(
                "training may be diverging: a value estimate has size %.3g, but discounted returns cannot exceed %.0f; "
                "lower learner.learning_rate, and see docs/troubleshooting.md",
                largest,
                self._max_return,
            )


def explained_variance(value: np.ndarray, target: np.ndarray) -> float:
    """Return 1 - Var(R - V) / Var(R) for values V and returns R, [N] each; NaN if the returns do not vary.

    The minimum is -1: a short rollout with nearly equal returns would otherwise dominate any mean.
    """
    variance = float(target.var(dtype=np.float64)) if len(target) else 0.0
    return max(-1.0, 1 - float((target - value).var(dtype=np.float64)) / variance) if variance else float("nan")
