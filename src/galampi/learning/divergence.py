"""Warn of value estimates that no rewards can explain: training may diverge while all numbers stay finite."""

import logging
import math

import numpy as np

from galampi.job import Job
from galampi.learning.normalization import CLIP

log = logging.getLogger(__name__)

_MARGIN = 10
"""Factor by which an estimate may exceed the largest possible return. A network that still learns can overshoot."""


class DivergenceCheck:
    """Compares value estimates with the largest possible return, max |reward| / (1 - gamma), if the job has one."""

    def __init__(self, job: Job) -> None:
        max_reward = CLIP if job.normalizes_returns else 1.0 if job.clips_rewards else math.inf
        self._max_return = max_reward / (1 - job.learner.gamma) if job.learner.gamma < 1 else math.inf
        self._has_warned = False

    def check(self, values: np.ndarray) -> None:
        """Log a warning for the first value estimate that is far too large."""
        largest = float(np.abs(values).max(initial=0))
        if largest > _MARGIN * self._max_return and not self._has_warned:
            self._has_warned = True
            log.warning(
                "training may be diverging: a value estimate has size %.3g, but discounted returns cannot exceed %.0f; "
                "lower learner.learning_rate, and see docs/learning.md",
                largest,
                self._max_return,
            )
