"""Track and save the policy with the highest mean return."""

import math
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from galampi.errors import ResultsError
from galampi.policies.stored_policy import BEST, checkpoint_path
from galampi.results import load_checkpoint, save_checkpoint
from galampi.results.atomic_files import partial_path
from galampi.training.monitor.candidates import Candidate, finished, is_reliable

TRAINING = "training"
"""Value of `criterion` when policies are scored by training episodes instead of evaluations."""


class BestPolicy:
    """The candidate with the highest score; the newest wins a tie. It is saved with the next checkpoint.

    A candidate whose episodes often fail loses to any reliable one.
    """

    def __init__(self, out: Path, criterion: str = TRAINING, *, compares_returns: bool = True) -> None:
        """Load the score of the stored best policy, unless another `criterion` (kind of episodes) produced it.

        Without `compares_returns`, all scores tie.
        """
        self._path, self._criterion, self._compares_returns = checkpoint_path(out, 0, BEST), criterion, compares_returns
        partial_path(self._path).unlink(missing_ok=True)  # Left by a kill; a better policy may never come.
        self._unsaved: tuple[Candidate, float] | None = None
        self._score, self._returns = (False, False, -math.inf), list[float]()
        with suppress(ResultsError, KeyError):  # The file is missing, or is damaged and will be replaced.
            stored = load_checkpoint(self._path, without=("learner",))
            if stored.get("criterion", TRAINING) == criterion:
                score = float(stored.get("score", stored["mean_return"]))
                self._score = stored.get("is_reliable", True), stored.get("is_full", True), score
                # Earlier releases stored only the mean.
                self._returns = list(map(float, stored.get("returns", [score] * 2)))

    def compare(self, candidate: Candidate, *, is_full: bool, score: float | None = None) -> None:
        """Keep a candidate if its `score`, by default its own, is the best so far.

        `is_full` says that it has the required number of episodes. Such a candidate beats any with fewer episodes.
        """
        new = is_reliable(candidate.returns), is_full, candidate.score if score is None else score
        if new >= self._score or (not self._compares_returns and new[0] >= self._score[0]):
            self._score, self._unsaved, self._returns = new, (candidate, new[2]), finished(candidate.returns)

    def compare_last(self, last: Candidate, mean_return: float, recent: Sequence[float]) -> None:
        """Let the last policy of a run take the best one's place, unless its `recent` episodes are worse, or fail.

        Its own episodes never end, and with long episodes the newest scored policy is from the middle of the run.
        It is compared with as many of the best one's newest returns; two standard errors count as no difference.
        The score that later candidates must beat stays.
        """
        if (
            is_reliable(recent)
            and len(recent := finished(recent)) > 1
            and len(best := self._returns[-len(recent) :]) > 1
        ):
            error = math.sqrt(sum(np.var(each, ddof=1) / len(each) for each in (recent, best)))
            if np.mean(recent) + 2 * error >= np.mean(best) or not self._compares_returns:
                self._unsaved = last, mean_return

    def save(self) -> None:
        """Write the best policy if it has changed since the last call."""
        if self._unsaved is None:
            return
        best, mean_return = self._unsaved
        state = {
            "criterion": self._criterion,
            "is_reliable": self._score[0],
            "is_full": self._score[1],
            "score": self._score[2],
            "mean_return": mean_return,
            "num_episodes": len(best.returns),
            "returns": np.array(self._returns, np.float64),
            "num_ranks": 1,
            "weight": 1.0,
            "counters": {"update": best.update, "env_steps": best.job_env_steps},
            "learner": {"z": best.z} | ({"constants": best.constants} if len(best.constants) else {}),
        }
        save_checkpoint(self._path, state)
        self._unsaved = None
