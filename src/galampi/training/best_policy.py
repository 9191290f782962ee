"""Keep the best of the policies that were judged."""

import math
from contextlib import suppress
from pathlib import Path

from galampi.errors import ResultsError
from galampi.policies.stored_policy import BEST, checkpoint_path
from galampi.results import load_checkpoint, save_checkpoint
from galampi.training.candidates import Candidate

TRAINING = "training"
"""Criterion of policies that are judged by the episodes of training."""


class BestPolicy:
    """The candidate with the best mean return; of equal ones the newest. It is written with the next checkpoint."""

    def __init__(self, out: Path, criterion: str = TRAINING) -> None:
        """Compare with the stored best policy, if it was judged by the same kind of episodes, `criterion`."""
        self._path, self._criterion = checkpoint_path(out, 0, BEST), criterion
        self._unsaved: Candidate | None = None
        self._merit = False, -math.inf
        with suppress(ResultsError, KeyError):  # The file is missing, or is damaged and will be replaced.
            stored = load_checkpoint(self._path, without=("learner",))
            if stored.get("criterion", TRAINING) == criterion:
                self._merit = stored.get("is_full", True), float(stored["mean_return"])

    def compare(self, candidate: Candidate, *, is_full: bool) -> None:
        """Keep a candidate if it is the best so far. One with the full number of episodes beats any with fewer."""
        if (merit := (is_full, candidate.mean_return)) >= self._merit:
            self._merit, self._unsaved = merit, candidate

    def save(self) -> None:
        """Write the parameters if they have changed since the last call."""
        if (best := self._unsaved) is None:
            return
        state = {
            "criterion": self._criterion,
            "is_full": self._merit[0],
            "mean_return": best.mean_return,
            "num_episodes": len(best.returns),
            "num_ranks": 1,
            "weight": 1.0,
            "counters": {"update": best.update, "env_steps": best.job_env_steps},
            "learner": {"z": best.z} | ({"constants": best.constants} if len(best.constants) else {}),
        }
        save_checkpoint(self._path, state)
        self._unsaved = None
