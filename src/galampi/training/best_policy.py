"""Keep the policy with the best mean return."""

import math
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.mean_returns import MIN_EPISODES
from galampi.errors import ResultsError
from galampi.learning import Learner
from galampi.policies.stored_policy import BEST, checkpoint_path
from galampi.results import load_checkpoint, save_checkpoint


class BestPolicy:
    """Parameters of rank 0 at its best mean return over the last 100 episodes.

    Policies of other ranks differ from it only a little. The parameters are copied when the mean return rises, and
    written with the next checkpoint.
    """

    def __init__(self, out: Path) -> None:
        self._path = checkpoint_path(out, 0, BEST)
        self._state: dict[str, Any] | None = None
        self._copied_s = -math.inf
        self.mean_return = -math.inf
        with suppress(ResultsError, KeyError):  # The file is missing, or is damaged and will be replaced.
            self.mean_return = float(load_checkpoint(self._path)["mean_return"])

    def compare(
        self, returns: deque[tuple[float, float]], learner: Learner, counters: dict[str, int], *, period_s: float = 0.0
    ) -> None:
        """Copy the parameters if the mean of `returns`, pairs of job time and return, is the best so far.

        Large networks are copied only every `period_s`.
        """
        now_s = time.monotonic()
        if len(returns) < MIN_EPISODES or now_s < self._copied_s + period_s:
            return
        mean_return = float(np.mean([value for _, value in returns]))
        if mean_return > self.mean_return:
            self.mean_return, self._copied_s = mean_return, now_s
            constants = {"constants": learner.constants.copy()} if len(learner.constants) else {}
            self._state = {
                "mean_return": mean_return,
                "num_ranks": 1,
                "weight": 1.0,
                "counters": counters,
                "learner": {"z": learner.z.copy(), **constants},
            }

    def save(self) -> None:
        """Write the parameters if they have changed since the last call."""
        if self._state is not None:
            save_checkpoint(self._path, self._state)
            self._state = None
