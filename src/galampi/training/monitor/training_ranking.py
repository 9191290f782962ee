"""Chooses the best policy by training episodes, for a job without evaluations and without a controller."""

import math
from collections.abc import Sequence

import numpy as np

from galampi.analysis.chance import is_higher
from galampi.training.monitor.best_policy import TRAINING, BestPolicy
from galampi.training.monitor.candidates import Candidate, finished, is_reliable


class TrainingRanking:
    """Keeps the candidate with the highest score; the newest wins a tie, and one that often fails loses to any other.

    Without `compares_returns`, all scores tie.
    """

    def __init__(self, best: BestPolicy, *, compares_returns: bool = True) -> None:
        self._best, self._compares_returns, stored = best, compares_returns, best.state
        self._rank, self._returns = (False, False, -math.inf), list[float]()
        # Evaluations that draw their actions and have no kwargs play the same kind of episodes as training.
        is_comparable = stored.get("criterion", TRAINING).split()[:2] in ([TRAINING], ["sample", "[]"])
        if is_comparable and not math.isnan(score := stored.get("score", stored.get("mean_return", math.nan))):
            self._rank = stored.get("is_reliable", True), stored.get("is_full", True), float(score)
            self._returns = list(stored.get("returns", [score] * 2))  # Earlier releases stored only the mean.

    def compare(self, candidate: Candidate, *, is_full: bool, score: float) -> None:
        """Keep a candidate if its score is the best so far. One with all its episodes (`is_full`) beats the others."""
        rank = is_reliable(candidate.returns), is_full, score
        if rank >= self._rank or (not self._compares_returns and rank[0] >= self._rank[0]):
            self._rank, self._returns = rank, finished(candidate.returns)
            self._keep(candidate, score)

    def compare_last(self, last: Candidate, mean_return: float, recent: Sequence[float]) -> None:
        """Let the last policy of a run take the best one's place, unless its `recent` episodes are worse, or fail.

        Its own episodes never end, and with long episodes the newest scored policy is from the middle of the run.
        It is compared with as many of the best one's newest returns. The score that later candidates must beat stays.
        """
        own, best = finished(recent), self._returns[-len(finished(recent)) :]
        is_worse = self._compares_returns and is_higher(best, own)
        if is_reliable(recent) and min(len(own), len(best)) > 1 and not is_worse:
            self._keep(last, mean_return)

    def _keep(self, policy: Candidate, mean_return: float) -> None:
        rank = dict(zip(("is_reliable", "is_full", "score"), self._rank, strict=True))
        self._best.keep(policy, criterion=TRAINING, mean_return=mean_return, returns=np.array(self._returns), **rank)
