"""Track and save the policy with the highest mean return."""

import math
from contextlib import suppress
from pathlib import Path

from galampi.errors import ResultsError
from galampi.policies.stored_policy import BEST, checkpoint_path
from galampi.results import load_checkpoint, save_checkpoint
from galampi.results.atomic_files import partial_path
from galampi.training.monitor.candidates import Candidate

TRAINING = "training"
"""Value of `criterion` when policies are scored by training episodes instead of evaluations."""


class BestPolicy:
    """The candidate with the highest mean return; the newest wins a tie. It is saved with the next checkpoint."""

    def __init__(self, out: Path, criterion: str = TRAINING) -> None:
        """Load the score of the stored best policy, unless another `criterion` (kind of episodes) produced it."""
        self._path, self._criterion = checkpoint_path(out, 0, BEST), criterion
        partial_path(self._path).unlink(missing_ok=True)  # Left by a kill; a better policy may never come.
        self._unsaved: Candidate | None = None
        self._score = False, -math.inf
        with suppress(ResultsError, KeyError):  # The file is missing, or is damaged and will be replaced.
            stored = load_checkpoint(self._path, without=("learner",))
            if stored.get("criterion", TRAINING) == criterion:
                self._score = stored.get("is_full", True), float(stored["mean_return"])

    def compare(self, candidate: Candidate, *, is_full: bool, score: float | None = None, margin: float = 0.0) -> None:
        """Keep a candidate if its `score`, by default its mean return, is within `margin` of the best so far.

        `is_full` says that it has the required number of episodes. Such a candidate beats any with fewer episodes.
        """
        new = is_full, candidate.mean_return if score is None else score
        if (is_full, new[1] + margin) >= self._score:
            self._score, self._unsaved = new, candidate

    def save(self) -> None:
        """Write the best policy if it has changed since the last call."""
        if (best := self._unsaved) is None:
            return
        state = {
            "criterion": self._criterion,
            "is_full": self._score[0],
            "mean_return": self._score[1],
            "num_episodes": len(best.returns),
            "num_ranks": 1,
            "weight": 1.0,
            "counters": {"update": best.update, "env_steps": best.job_env_steps},
            "learner": {"z": best.z} | ({"constants": best.constants} if len(best.constants) else {}),
        }
        save_checkpoint(self._path, state)
        self._unsaved = None
