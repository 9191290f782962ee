"""The replay buffer of a rank: its newest transitions, and the minibatches that are drawn from them."""

from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from galampi.learning.off_policy.blow_ups import Suspects, UsualValues
from galampi.learning.off_policy.transitions import ActionRange, Transitions

TRACE_RATES = (1, 1 / 4, 1 / 16)
"""Rates of the running means of actions and rewards that the critics see. They reveal what probes do not measure."""
LAMBDA, MAX_LENGTH = 0.5, 8
"""A target sums the rewards of 1 to `MAX_LENGTH` steps. Each further step is added with the probability `LAMBDA`."""


class Sample(NamedTuple):
    """N transitions, each with the n steps that begin with it. Nothing is normalised.

    Traces are running means over an episode, from 0: [N, 4, A + 2] float64. Their rates are `TRACE_RATES` and
    1 - gamma, and their values the action, the reward, and the constant 1.

    Attributes:
        observations, traces: [N, D] float32 and traces, before the first step.
        actions: [N, A] float32, of the first step, in the policy's scale.
        rewards: [N] float64, discounted sum of the n rewards.
        discounts: [N] float64, gamma^n; 0 if the episode terminated.
        last_observations, last_traces: After the n steps.
        next_observations, next_traces, terminated: After the first step.
    """

    observations: np.ndarray
    traces: np.ndarray
    actions: np.ndarray
    rewards: np.ndarray
    discounts: np.ndarray
    last_observations: np.ndarray
    last_traces: np.ndarray
    next_observations: np.ndarray
    next_traces: np.ndarray
    terminated: np.ndarray

    @property
    def num_valid(self) -> int:
        """N."""
        return len(self.rewards)


@dataclass
class _Episode:
    """A running episode: its traces, the number of its last transition, and those that may be a blow-up."""

    traces: np.ndarray
    last: int = -1
    suspects: Suspects = field(default_factory=Suspects)


def _row_type(num_observed: int, num_actions: int) -> np.dtype[np.void]:
    """Return the type of a row of the buffer."""
    traces = len(TRACE_RATES) + 1, num_actions + 2
    fields = [
        ("traces", np.float64, (2, *traces)),  # Before and after the step.
        ("successor", np.int64),  # Row of the next step of the episode, or -1.
        ("observations", np.float32, (2, num_observed)),  # Before and after the step.
        ("action", np.float32, (num_actions,)),
        ("reward", np.float32),
        ("terminated", np.bool_),
    ]
    return np.dtype(fields, align=True)


class ReplayBuffer:
    """The newest `capacity` transitions. Failed steps are left out, and the blow-ups before them are never drawn.

    Transitions are numbered as they come; number i has the row i % capacity. Memory is taken as the rows fill.

    Attributes:
        row_bytes: Memory of one transition.
    """

    def __init__(self, capacity: int, num_observed: int, action_range: ActionRange, gamma: float) -> None:
        self._rows = np.zeros(0, _row_type(num_observed, len(action_range.low)))
        self._is_usable = np.zeros(0, np.bool_)
        self._capacity, self.row_bytes = capacity, self._rows.itemsize + 1
        self._action_range, self._gamma = action_range, gamma
        self._rates = np.array([*TRACE_RATES, max(1 - gamma, 1e-6)])[:, None]
        self._episodes: dict[int, _Episode] = {}
        self._usual, self._has_failed = UsualValues(), False
        self._num_added = self._num_usable = 0

    def __len__(self) -> int:
        """Return the number of transitions that can be drawn."""
        return self._num_usable

    def add(self, transitions: Transitions) -> None:
        """Add transitions. Each continues the episode of the last one with the same `simulator`, unless that ended."""
        actions = self._action_range.to_policy(transitions["action"])
        names = "observation", "next_observation", "reward", "terminated", "truncated", "failed"
        for simulator, action, *row in zip(
            transitions["simulator"].tolist(), actions, *(transitions[name] for name in names), strict=True
        ):
            before, after, reward, is_terminated, is_truncated, has_failed = row
            if simulator not in self._episodes:
                self._episodes[simulator] = _Episode(np.zeros(self._rows["traces"].shape[2:]))
            episode = self._episodes[simulator]
            if has_failed:
                self._has_failed = True
                self._end_episode(simulator, is_blow_up=episode.suspects.are_huge)
                continue
            self._append(episode, before, action, reward, after, is_terminated)
            # The rewards of a terminated episode are meant as they are.
            if is_terminated or is_truncated:
                self._end_episode(
                    simulator, is_blow_up=not is_terminated and self._has_failed and episode.suspects.have_grown
                )

    def end_episodes(self) -> None:
        """End all running episodes, as a stop of their simulators does."""
        for simulator, episode in list(self._episodes.items()):
            self._end_episode(simulator, is_blow_up=episode.suspects.have_grown)

    def sample(self, num_rows: int, generator: np.random.Generator) -> Sample:
        """Draw transitions uniformly, each with a random number of steps: a lambda-return in expectation."""
        first = generator.integers(num_stored := min(self._num_added, self._capacity), size=num_rows)
        if not self._is_usable[first].all():
            first = generator.choice(np.flatnonzero(self._is_usable[:num_stored]), num_rows)
        lengths = np.minimum(generator.geometric(1 - LAMBDA, num_rows), MAX_LENGTH)
        successors, all_rewards = self._rows["successor"], self._rows["reward"]
        last, rewards, discounts = first.copy(), all_rewards[first].astype(np.float64), np.full(num_rows, self._gamma)
        for k in range(1, lengths.max()):
            following = successors[last]
            goes_on = np.flatnonzero((k < lengths) & (following >= 0) & self._is_usable[following])
            last[goes_on] = following[goes_on]
            rewards[goes_on] += self._gamma**k * all_rewards[last[goes_on]]
            discounts[goes_on] *= self._gamma
        start, end = self._rows.take(first), self._rows.take(last)
        return Sample(
            observations=start["observations"][:, 0],
            traces=start["traces"][:, 0],
            actions=start["action"].copy(),
            rewards=rewards,
            discounts=discounts * ~end["terminated"],
            last_observations=end["observations"][:, 1],
            last_traces=end["traces"][:, 1],
            next_observations=start["observations"][:, 1],
            next_traces=start["traces"][:, 1],
            terminated=start["terminated"],
        )

    def _append(
        self,
        episode: _Episode,
        before: np.ndarray,
        action: np.ndarray,
        reward: float,
        after: np.ndarray,
        is_terminated: bool,
    ) -> None:
        number, self._num_added = self._num_added, self._num_added + 1
        if number == len(self._rows) < self._capacity:
            for array in (self._rows, self._is_usable):
                array.resize(min(number + number // 8 + 1024, self._capacity), refcheck=False)
        traces = episode.traces + self._rates * (np.append(action, [reward, 1]) - episode.traces)
        self._rows[number % self._capacity] = (
            (episode.traces, traces),
            -1,
            (before, after),
            action,
            reward,
            is_terminated,
        )
        self._rows["successor"][self._rows_of([episode.last])] = number % self._capacity
        episode.traces, episode.last = traces, number
        # Huge transitions wait until it is known whether their simulator fails.
        earlier, were_huge = episode.suspects.numbers, episode.suspects.are_huge
        episode.suspects.add(number, self._usual.measure(np.append(after, reward)))
        if were_huge != episode.suspects.are_huge:
            self._set_usable(earlier, were_huge)
        self._set_usable([number], not episode.suspects.are_huge)

    def _end_episode(self, simulator: int, *, is_blow_up: bool) -> None:
        self._set_usable(self._episodes.pop(simulator).suspects.numbers, not is_blow_up)

    def _set_usable(self, numbers: list[int], is_usable: bool) -> None:
        rows = self._rows_of(numbers)
        self._num_usable += is_usable * len(rows) - int(self._is_usable[rows].sum())
        self._is_usable[rows] = is_usable

    def _rows_of(self, numbers: list[int]) -> list[int]:
        """Return the rows of those transitions that are still in the buffer."""
        oldest = max(self._num_added - self._capacity, 0)
        return [number % self._capacity for number in numbers if number >= oldest]
