"""Chooses the best policy by evaluations, and protects the user's controller from policies that were lucky.

The episodes of a run's evaluations are numbered. Every policy plays the first `evaluation.num_episodes`, and becomes
the best if it beats the best one there. With a controller that only qualifies it: the best of ten equal policies looks
1.5 standard errors too good. It must then beat the controller beyond chance on later episodes, which no policy has
played before. That is its *confirmation*.

In simulations (`share_replaced` in tests/unit/training/test_best_by_evaluations.py), the controller stays the best in
983 of 1,000 runs of ten policies that gain nothing. It stays the best in 15 of 300 runs of five policies that gain one
standard deviation of the differences, with ten episodes each.
"""

import math
from dataclasses import asdict, replace
from typing import Any, NamedTuple

import numpy as np

from galampi.analysis.confidence_intervals import RISK, Pairs, Played, mean, min_pairs
from galampi.job import Job
from galampi.results.best_policy_file import Verdict
from galampi.training.monitor.best_policy import BestPolicy, Candidate, from_checkpoint, is_reliable, to_checkpoint

_MAX_EPISODES_PER_PAIR = 3
"""A confirmation makes up for episodes that give no pair, until it has played so many times as many as it needs."""


class Play(NamedTuple):
    """Episodes that a policy is to play."""

    policy: Candidate
    first_episode: int  # Index among the episodes of the run's evaluations.
    num_episodes: int
    played: Played  # Gets the results.


class EvaluationRanking:
    """The best policy, and at most one challenger. It names the episodes to play, and plays none itself.

    All its state is in the file of the best policy, so a resume continues a confirmation on any number of ranks.

    Attributes:
        best: The best policy; None before the first evaluation of a job without a controller.
        challenger: The policy that is being compared with the best, or None.
    """

    def __init__(
        self,
        store: BestPolicy,
        job: Job,
        controller: Candidate | None,
        layout: str = "",
        num_episodes: int = 0,
        compares_returns: bool = True,
    ) -> None:
        """Continue the stored ranking, if there is one.

        Args:
            store: The stored best policy.
            job: The job.
            controller: The residual policy that adds nothing; None if the job has no controller.
            layout: Description of the simulators. With another one than before, the best policy plays again.
            num_episodes: Episodes of an evaluation, of all tasks; by default `evaluation.num_episodes`.
            compares_returns: False if returns of different times cannot be compared, as in a curriculum.
        """
        self._store, self._num_episodes = store, num_episodes or job.evaluation.num_episodes
        self._controller, self._compares_returns = controller, compares_returns
        self._task = str(sorted(job.evaluation.kwargs.items()))
        self._episodes = f"{'greedy' if controller else job.evaluation.actions} {self._task} {layout}"
        self.best = controller
        self.challenger: Candidate | None = None
        self._verdict, self._first_fresh = Verdict(), 0
        self._fresh = Played(), Played()  # Of the challenger and of the controller.
        self._saved_env_steps: int | None = None
        self._abandoned: Candidate | None = None
        if store.state:
            self._load(store.state)

    def enter(self, candidate: Candidate) -> None:
        """Let a policy challenge the best one. Call this only if there is no challenger."""
        if candidate is not self.best:
            self.challenger = candidate

    def next_play(self) -> Play | None:
        """Return the episodes that the ranking needs next; None once it has decided on the challenger."""
        if (challenger := self.challenger) is None:
            return None
        for each in filter(None, (self.best, challenger)):
            if (num_missing := self._num_episodes - len(each.played)) > 0:
                return Play(each, len(each.played), num_missing, each.played)
        if self._qualifies(challenger):
            if self._controller is None:
                self.best = challenger
            elif play := self._confirm(challenger):
                return play
        num_compared, last_update = self._verdict.num_compared + 1, max(self._verdict.last_update, challenger.update)
        self._verdict = replace(self._verdict, num_compared=num_compared, last_update=last_update)
        self._end_challenge()
        return None

    def abandon(self, play: Play) -> None:
        """End the challenge, because some episodes could not be played at all."""
        if play.policy is self.best and self._controller is None:
            # One failure may pass. But a policy that cannot play must not stay the best for ever.
            self.best, self._abandoned = self.challenger if self._abandoned is self.best else self.best, self.best
        self._end_challenge()

    def save(self, env_steps: int) -> None:
        """Write the best policy and the ranking, if evaluations have taken further `env_steps`."""
        if self.best is None or env_steps == self._saved_env_steps:
            return
        ranking = {
            "task": self._task,
            "episodes": self._episodes,
            "first_fresh": self._first_fresh,
            "played": _to_arrays(self.best.played),
            "fresh": {"challenger": _to_arrays(self._fresh[0]), "controller": _to_arrays(self._fresh[1])},
        }
        if self.challenger is not None:
            ranking["challenger"] = to_checkpoint(self.challenger) | {"played": _to_arrays(self.challenger.played)}
        scored = replace(self.best, returns=self.best.played.begun)
        verdict = {} if self._controller is None else {"verdict": asdict(self._verdict)}
        self._store.keep(scored, criterion=self._episodes, evaluation_env_steps=env_steps, contest=ranking, **verdict)
        self._store.save()
        self._saved_env_steps = env_steps

    def _qualifies(self, challenger: Candidate) -> bool:
        """Return whether the challenger beats the best policy on the episodes that all policies play."""
        if self.best is None:
            return True
        pairs = Pairs(challenger.played, self.best.played)
        is_unknown = not self._compares_returns or not len(pairs.differences)
        if self._controller is not None:
            return is_unknown or pairs.is_ahead
        ours, theirs = (is_reliable(each.played.begun) for each in (challenger, self.best))
        return ours if ours != theirs else is_unknown or bool(pairs.differences.sum() >= 0)

    def _confirm(self, challenger: Candidate) -> Play | None:
        """Return the next fresh episodes of the challenger or the controller; None if they have decided.

        They play in rounds, none longer than an evaluation, and a challenger that falls behind is out at once. The
        test comes only after the last round. Attempt k has the risk RISK / (k (k + 1)), so that a run has RISK in all.
        """
        ours, theirs = self._fresh
        attempt = self._verdict.num_unconfirmed + 1
        pairs, risk = Pairs(ours, theirs), RISK / (attempt * (attempt + 1))
        num_needed = max(self._num_episodes, min_pairs(risk))
        if not ours:
            self._first_fresh = max(self._first_fresh, len(challenger.played))
        if len(theirs) < len(ours):
            # With the challenger's env steps, both meet the same level of a curriculum.
            controller = replace(challenger, is_controller=True)
            return Play(controller, self._first_fresh + len(theirs), len(ours) - len(theirs), theirs)
        num_missing = num_needed - len(pairs.differences)
        is_behind = pairs.differences.sum() < 0 or pairs.num_more_failures > 0
        if num_missing > 0 and not is_behind and len(ours) < _MAX_EPISODES_PER_PAIR * num_needed:
            return Play(challenger, self._first_fresh + len(ours), min(num_missing, self._num_episodes), ours)
        if pairs.shows_gain(risk):
            gain, low, high = mean(pairs.gains) if len(pairs.gains) else (math.nan,) * 3
            counts = {"num_pairs": len(pairs.gains), "num_fewer_failures": -pairs.num_more_failures}
            self.best, self._verdict = challenger, replace(self._verdict, gain=gain, low=low, high=high, **counts)
        else:
            self._verdict = replace(self._verdict, num_unconfirmed=attempt)
        return None

    def _end_challenge(self) -> None:
        self._first_fresh += len(self._fresh[0])
        self.challenger, self._fresh = None, (Played(), Played())

    def _load(self, stored: dict[str, Any]) -> None:
        best, ranking = from_checkpoint(stored), stored.get("contest", {})  # Stored runs fix this key.
        self._first_fresh = ranking.get("first_fresh", 0)
        if self._controller is not None and ranking.get("task") != self._task:
            # It has not beaten the controller at this task, or an earlier release or training episodes have chosen it.
            self.challenger = None if best.is_controller else best
            return
        self.best, self._verdict = best, Verdict(**stored.get("verdict", {}))
        if "challenger" in ranking:
            self.challenger = from_checkpoint(ranking["challenger"])
        if ranking.get("episodes") != self._episodes:
            self._first_fresh += len(ranking["fresh"]["challenger"]["returns"]) if ranking else 0
            return
        best.played = _from_arrays(ranking["played"])
        self._fresh = _from_arrays(ranking["fresh"]["challenger"]), _from_arrays(ranking["fresh"]["controller"])
        if self.challenger is not None:
            self.challenger.played = _from_arrays(ranking["challenger"]["played"])


def _to_arrays(played: Played) -> dict[str, np.ndarray]:
    return {"returns": np.array(played.returns, np.float64), "lengths": np.array(played.lengths, np.int64)}


def _from_arrays(arrays: dict[str, np.ndarray]) -> Played:
    return Played(arrays["returns"].tolist(), arrays["lengths"].tolist())
