"""The file of the best policy, and the choice of that policy by training episodes."""

import math
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.chance import is_higher
from galampi.errors import ResultsError
from galampi.policies.stored_policy import BEST, checkpoint_path
from galampi.results import load_checkpoint, save_checkpoint
from galampi.results.atomic_files import partial_path
from galampi.training.monitor.candidates import Candidate, finished, is_reliable

TRAINING = "training"
"""Value of `criterion` when policies are scored by training episodes instead of evaluations."""


def open_best(out: Path) -> Path:
    """Return the path of the best policy, and remove an unfinished file that a kill has left there."""
    path = checkpoint_path(out, 0, BEST)
    partial_path(path).unlink(missing_ok=True)
    return path


def to_checkpoint(candidate: Candidate) -> dict[str, Any]:
    """Return a candidate in the form of a checkpoint that can be played."""
    return {
        "mean_return": candidate.mean_return,
        "num_episodes": len(candidate.returns),
        "num_failed": len(candidate.returns) - len(finished(candidate.returns)),
        "is_controller": candidate.is_controller,
        "num_ranks": 1,
        "weight": 1.0,
        "counters": {"update": candidate.update, "env_steps": candidate.job_env_steps},
        "learner": {"z": candidate.z} | ({"constants": candidate.constants} if len(candidate.constants) else {}),
    }


class BestPolicy:
    """The candidate with the highest score in training; the newest wins a tie. It is saved with the next checkpoint.

    A candidate whose episodes often fail loses to any reliable one.
    """

    def __init__(self, out: Path, *, compares_returns: bool = True) -> None:
        """Load the score of the stored best policy, unless evaluations have chosen that.

        Without `compares_returns`, all scores tie.
        """
        self._path, self._compares_returns = open_best(out), compares_returns
        self._unsaved: tuple[Candidate, float] | None = None
        self._score, self._returns = (False, False, -math.inf), list[float]()
        self._has_verdict = False
        with suppress(ResultsError, KeyError):  # The file is missing, or is damaged and will be replaced.
            stored = load_checkpoint(self._path, without=("learner", "contest"))
            self._has_verdict = "verdict" in stored
            if stored.get("criterion", TRAINING) == TRAINING:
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
        own, best = finished(recent), self._returns[-len(finished(recent)) :]
        is_worse = self._compares_returns and is_higher(best, own)
        if is_reliable(recent) and min(len(own), len(best)) > 1 and not is_worse:
            self._unsaved = last, mean_return

    def save(self) -> None:
        """Write the best policy if it has changed. Training episodes never overrule a verdict on the controller."""
        if self._unsaved is None or self._has_verdict:
            return
        best, mean_return = self._unsaved
        state = {
            "criterion": TRAINING,
            "is_reliable": self._score[0],
            "is_full": self._score[1],
            "score": self._score[2],
            "mean_return": mean_return,
            "returns": np.array(self._returns, np.float64),
        }
        save_checkpoint(self._path, to_checkpoint(best) | state)
        self._unsaved = None
