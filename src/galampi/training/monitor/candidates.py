"""Candidates for the best policy, and their scoring by training episodes."""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from galampi.analysis.mean_returns import MIN_EPISODES, WINDOW_EPISODES, in_rounds
from galampi.analysis.pairs import Played
from galampi.learning.rollouts.rollout import Episode

MAX_FAILED_SHARE = 0.1
"""Share of failed episodes above which the others say too little about a policy."""


def finished(returns: Iterable[float]) -> list[float]:
    """Return the returns without the NaN of failed episodes."""
    return [value for value in returns if not math.isnan(value)]


def is_reliable(returns: Sequence[float]) -> bool:
    """Return whether few enough episodes have failed; their returns are NaN."""
    return len(returns) - len(finished(returns)) <= MAX_FAILED_SHARE * len(returns)


@dataclass(kw_only=True, eq=False)
class Candidate:
    """A snapshot of rank 0's policy, with the returns of the episodes that score it."""

    z: np.ndarray
    constants: np.ndarray
    update: int
    local: dict[str, np.ndarray] = field(default_factory=dict)  # Arguments of `StoredPolicy.with_local`, if any.
    env_steps: int = 0  # Env steps of rank 0.
    job_env_steps: int  # Env steps of all ranks.
    time_s: float = 0.0
    is_controller: bool = False  # Whether it is the job's controller without a residual policy.
    returns: list[float] = field(default_factory=list)  # NaN where the simulator failed in an env step.
    played: Played = field(default_factory=Played)  # Its results in the episodes that all evaluations play.
    held_out_returns: Mapping[str, float] = field(default_factory=dict)

    @property
    def mean_return(self) -> float:
        """Mean return of the episodes that did not fail; NaN without any."""
        returns = finished(self.returns)
        return sum(returns) / len(returns) if returns else math.nan

    @property
    def score(self) -> float:
        """Mean return with each failed episode counted as the worst of the others: hard episodes fail most."""
        worst = min(finished(self.returns), default=-math.inf)
        return sum(worst if math.isnan(value) else value for value in self.returns) / len(self.returns)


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
