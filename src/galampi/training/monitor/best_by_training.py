"""Chooses the best policy by training episodes, for a job without evaluations."""

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from galampi.analysis.confidence_intervals import is_higher
from galampi.analysis.mean_returns import MIN_EPISODES, WINDOW_EPISODES, LastEpisodes, in_rounds
from galampi.learning.rollouts.rollout import Episode
from galampi.training.checkpoints.start import Start
from galampi.training.counters import Counters
from galampi.training.learning_setup import Learning
from galampi.training.monitor.best_policy import TRAINING, BestPolicy, Candidate, finished, is_reliable
from galampi.training.monitor.other_ranks import OtherRanks
from galampi.training.monitor.scoring import Scoring


class TrainingScoring(Scoring):
    """Scores the policies of rank 0 by training episodes. These cannot show that a policy beats a controller."""

    def __init__(self, learning: Learning, out: Path, counters: Counters, start: Start) -> None:
        super().__init__(learning, out, counters, start)
        environment, self._tasks = self._job.environment, learning.simulators.tasks
        self._best = BestPolicy(out)
        self._ranking = TrainingRanking(self._best, compares_returns=self._compares_returns)
        if environment.controller and "verdict" not in self._best.state:
            self._best.keep(self._copy_controller())
        # If rank 0 has all kinds of simulators, its own stand for the others.
        missing = sorted({*range(len(environment.tasks))} - {*self._tasks}) if environment.tasks else None
        differ = (environment.is_numbered if missing is None else missing) and self._job.gossip.traits.one_policy
        self._others = OtherRanks(out, len(start.progress), missing) if differ else OtherRanks(out, 1)
        self._training = TrainingEpisodes(self._tasks, [*map(float, self._state["returns"])])
        # Updates instead of times, so that a reproducible run has the same best policy.
        self._ended = LastEpisodes()

    def after_update(self, episodes: Sequence[Episode], failed: Sequence[int]) -> None:
        """Compare the candidates whose episodes have all ended with the best policy, and with the goal."""
        episodes, goal = [*(Episode(math.nan, 0, i, {}) for i in failed), *episodes], self._job.stop_at_return
        for episode in episodes:
            self._ended.add(self._tasks[episode.simulator], self._counters.update, episode.episodic_return)
        for candidate in self._training.advance(episodes, self._copy_policy):
            score, is_full = self._mean_of_all(candidate.score), len(candidate.returns) == self._training.num_needed
            self._state["returns"] = candidate.returns
            if not self._job.environment.controller:
                self._ranking.compare(candidate, is_full=is_full, score=score)
            # The policy may have become worse while the candidate's episodes ended.
            if is_full and score >= goal and self._mean_of_all(self._counters.mean_return) >= goal:
                self._note_goal(candidate)

    def score_last_policy(self) -> None:
        """Make the last policy the best, unless the recent episodes are worse."""
        if len(self._state["returns"]) and not self._job.environment.controller:
            last = self._copy_policy()
            # Store the newest score: the episodes that have ended last are too few, and mostly the short ones.
            last.returns = list(map(float, self._state["returns"]))
            self._others.read(at_once=True)
            mean_return = self._mean_of_all(last.score)
            if mean_return >= self._job.stop_at_return or not self.has_reached_goal:
                recent = in_rounds(self._ended.recent()) * (self._ended.keys() == {*self._tasks})
                self._ranking.compare_last(last, mean_return, recent)
                self.save_best()

    def save_best(self) -> None:
        """Write the best policy if it has changed."""
        self._best.save()

    def _mean_of_all(self, own: float) -> float:
        return self._others.mean_with(own, len({*self._tasks}))


class TrainingEpisodes:
    """Scores snapshots of the policy by training episodes.

    A snapshot gets the episodes that *started* last before it was taken, and is scored once all of them have ended.
    The episodes that *ended* last would be a biased sample: when many simulators start together, short episodes end
    first. The first episode of each simulator does not count, because `learner.stagger_episodes` may cut it short.
    With several tasks, each has its own last episodes, and a snapshot gets their means `in_rounds`.

    Attributes:
        num_needed: Number of episodes of a full score: 100, or the number of simulators if that is larger.
    """

    def __init__(self, tasks: Sequence[int], earlier_returns: Sequence[float] = ()) -> None:
        """Take the task of each simulator. After a resume, `earlier_returns` are those of the last scored candidate."""
        self._tasks, self.num_needed = tasks, max(WINDOW_EPISODES, *Counter(tasks).values())
        # Each episode is a list: empty while it runs, then holding its return.
        self._begun = {task: deque(([value] for value in earlier_returns), self.num_needed) for task in set(tasks)}
        self._running: dict[int, list[float]] = {}
        self._waiting: dict[Candidate, list[list[list[float]]]] = {}
        self._newest: Candidate | None = None
        self._num_begun_since = 0

    def advance(self, ended: Sequence[Episode], copy_policy: Callable[[], Candidate]) -> list[Candidate]:
        """Count the episodes that ended in an update, and return the candidates whose episodes have all ended."""
        if not ended:
            return []
        for episode in ended:
            self._running.get(episode.simulator, []).append(episode.episodic_return)
            self._running[episode.simulator] = []
            self._begun[self._tasks[episode.simulator]].append(self._running[episode.simulator])
        self._num_begun_since += len(ended)
        scored = [candidate for candidate, of_tasks in self._waiting.items() if all(map(all, of_tasks))]
        for candidate in scored:
            candidate.returns = in_rounds([[value for (value,) in own] for own in self._waiting.pop(candidate)])
        # An episode that never ends must not block later candidates.
        is_due = self._newest not in self._waiting or self._num_begun_since >= self.num_needed
        if is_due and min(map(len, self._begun.values())) >= MIN_EPISODES:
            self._newest, self._num_begun_since = copy_policy(), 0
            self._waiting[self._newest] = [list(own) for own in self._begun.values()]
        return scored


class TrainingRanking:
    """Keeps the candidate with the highest score; the newest wins a tie, and one that often fails loses to any other.

    Without `compares_returns`, all scores tie. A score is NaN while some task or rank has no episode, and is ignored.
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
        is_ahead = rank >= self._rank or (not self._compares_returns and rank[0] >= self._rank[0])
        if is_ahead and not math.isnan(score):
            self._rank, self._returns = rank, finished(candidate.returns)
            self._keep(candidate, score)

    def compare_last(self, last: Candidate, mean_return: float, recent: Sequence[float]) -> None:
        """Let the last policy of a run take the best one's place, unless its `recent` episodes are worse, or fail.

        Its own episodes never end, and with long episodes the newest scored policy is from the middle of the run.
        It is compared with as many of the best one's newest returns. The score that later candidates must beat stays.
        """
        own, best = finished(recent), self._returns[-len(finished(recent)) :]
        is_worse = self._compares_returns and is_higher(best, own)
        if not self._returns:
            self.compare(last, is_full=False, score=mean_return)
        elif is_reliable(recent) and min(len(own), len(best)) > 1 and not is_worse and not math.isnan(mean_return):
            self._keep(last, mean_return)

    def _keep(self, policy: Candidate, mean_return: float) -> None:
        rank = dict(zip(("is_reliable", "is_full", "score"), self._rank, strict=True))
        self._best.keep(policy, criterion=TRAINING, mean_return=mean_return, returns=np.array(self._returns), **rank)
