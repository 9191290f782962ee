"""Candidates for the best policy, and the training episodes by which they are judged."""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import numpy as np

from galampi.analysis.mean_returns import MIN_EPISODES, WINDOW_EPISODES
from galampi.learning import Episode


@dataclass(kw_only=True, eq=False)
class Candidate:
    """A copy of rank 0's policy, and the episodes by which it is judged."""

    z: np.ndarray
    constants: np.ndarray
    update: int
    env_steps: int  # Of rank 0.
    job_env_steps: int
    time_s: float
    returns: list[float] = field(default_factory=list)
    lengths: list[int] = field(default_factory=list)  # Only of evaluations.

    @property
    def mean_return(self) -> float:
        """Mean return of its episodes."""
        return sum(self.returns) / len(self.returns)


class TrainingEpisodes:
    """Judges a policy by the last episodes that had begun when it was copied, once all of them have ended.

    The last episodes that have *ended* are the short ones, such as the successes, whenever many simulators have begun
    at about the same time. The first episode of each simulator does not count, because training may cut it if it is
    long.

    Attributes:
        num_needed: Number of episodes of a full judgement: 100, or one for each simulator.
    """

    def __init__(self, num_envs: int, earlier_returns: Iterable[float] = ()) -> None:
        """Begin; after a resume with the returns of the last candidate."""
        self.num_needed = max(WINDOW_EPISODES, num_envs)
        # An episode is a list that gets its return when it ends.
        self._begun = deque(([value] for value in earlier_returns), maxlen=self.num_needed)
        self._running: dict[int, list[float]] = {}
        self._waiting: dict[Candidate, list[list[float]]] = {}
        self._newest: Candidate | None = None
        self._num_begun_since = 0

    def advance(self, ended: Sequence[Episode], copy_policy: Callable[[], Candidate]) -> list[Candidate]:
        """Count the episodes that ended in an update, and return the candidates whose episodes have all ended."""
        if not ended:
            return []
        for episode in ended:
            self._running.get(episode.simulator, []).append(episode.episodic_return)
            self._begun.append([])
            self._running[episode.simulator] = self._begun[-1]
        self._num_begun_since += len(ended)
        judged = [candidate for candidate, episodes in self._waiting.items() if all(episodes)]
        for candidate in judged:
            candidate.returns = [value for (value,) in self._waiting.pop(candidate)]
        # An episode that never ends holds up only its own candidate.
        is_due = self._newest not in self._waiting or self._num_begun_since >= self.num_needed
        if is_due and len(self._begun) >= MIN_EPISODES:
            self._newest, self._num_begun_since = copy_policy(), 0
            self._waiting[self._newest] = list(self._begun)
        return judged
