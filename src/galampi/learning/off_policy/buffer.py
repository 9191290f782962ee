"""Transitions in the form that a run stores, and the buffer of a rank, which links the newest into episodes."""

from abc import ABC, abstractmethod
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from galampi.environments.spaces.action_encoding import Actuation
from galampi.learning.blow_ups import Suspects, UsualValues

Columns = dict[str, np.ndarray]
"""Columns of N transitions, in the order in which they happened; `TRANSITIONS` in results/schema.py describes them."""


class ActionRange:
    """Converts actions [..., A] between the policy's scale and the environment's units.

    Attributes:
        low, high: [A] float32, bounds in the policy's scale. Scaled actions have -1 and 1; choices start at 0.
    """

    def __init__(self, actuation: Actuation) -> None:
        self._middle, self._half_range, self._low, self._high = np.hstack(
            [
                (part.middle, part.half_range, part.low, part.high)
                if part.is_continuous
                else (part.starts, np.ones(part.sizes.shape), part.starts, part.starts + part.sizes - 1)
                for part in actuation.parts
            ]
        )
        self.low, self.high = self.to_policy(self._low), self.to_policy(self._high)

    def to_environment(self, actions: np.ndarray) -> np.ndarray:
        """Return the actions that the simulators get, clipped to their bounds, as float64."""
        return np.asarray(np.clip(self._middle + self._half_range * actions, self._low, self._high))

    def to_policy(self, actions: np.ndarray) -> np.ndarray:
        """Return the environment's actions in the policy's scale, as float32."""
        with np.errstate(over="ignore"):  # Some spaces have the largest float64 as their bound.
            return np.asarray((actions - self._middle) / np.where(self._half_range, self._half_range, 1), np.float32)


def transition_type(num_observed: int, num_actions: int, *, has_task: bool = False) -> np.dtype[np.void]:
    """Return the type of a record that holds one row of `Columns`."""
    return np.dtype(
        [
            ("simulator", np.int64),
            ("observation", np.float32, (num_observed,)),
            ("action", np.float64, (num_actions,)),
            ("reward", np.float32),
            ("next_observation", np.float32, (num_observed,)),
            *((name, np.bool_) for name in ("terminated", "truncated", "failed")),
            *[("task", np.uint16)] * has_task,
        ]
    )


class TaskRows:
    """The numbers of each task's transitions in a buffer."""

    def __init__(self, shares: np.ndarray) -> None:
        """Each task gets a part of every minibatch in proportion to its entry of `shares` [tasks]."""
        self._shares, self._numbers = shares, [array("q") for _ in shares]

    def add(self, task: int, number: int) -> None:
        """Note the task of the transition with the next number."""
        self._numbers[task].append(number)

    def draw(self, num_rows: int, oldest: int, generator: np.random.Generator) -> np.ndarray:
        """Return random numbers [N] of transitions, from `oldest` on. Tasks without any are left out."""
        for numbers in self._numbers:
            if numbers and numbers[len(numbers) // 2] < oldest:
                del numbers[: bisect_left(numbers, oldest)]
        sizes = np.array([len(numbers) - bisect_left(numbers, oldest) for numbers in self._numbers])
        shares = self._shares * (sizes > 0)
        shares = shares if shares.any() else sizes
        tasks = generator.choice(len(sizes), num_rows, p=shares / shares.sum())
        places = -1 - generator.integers(sizes[tasks])
        return np.array([self._numbers[task][place] for task, place in zip(tasks.tolist(), places, strict=True)])


class Transition(NamedTuple):
    """One env step, with the observations before and after it. The action has the policy's scale."""

    before: np.ndarray
    action: np.ndarray
    reward: float
    after: np.ndarray


class TransitionBuffer[RowsT](ABC):
    """The newest `capacity` transitions. Failed steps are left out, and the blow-ups before them are never drawn.

    Transitions are numbered as they come; number i has the row i % capacity. Memory is taken as the rows fill. A
    subclass makes the minibatches of its learner, and may add fields to the rows.

    Attributes:
        action_range: Bounds and units of the actions.
        num_observed: Length of an observation.
        row_bytes: Memory of one transition.
        by_task: Transitions of each task; None in a job without tasks.
    """

    by_task: TaskRows | None = None

    def __init__(
        self,
        capacity: int,
        num_observed: int,
        action_range: ActionRange,
        generator: np.random.Generator,
        own_fields: Sequence[tuple[Any, ...]] = (),
    ) -> None:
        fields = [
            *own_fields,
            ("successor", np.int64),  # Row of the next step of the episode, or -1.
            ("observations", np.float32, (2, num_observed)),  # Before and after the step.
            ("action", np.float32, action_range.low.shape),
            ("reward", np.float32),
            ("terminated", np.bool_),
        ]
        self._rows, self._is_usable = np.zeros(0, np.dtype(fields, align=True)), np.zeros(0, np.bool_)
        self._capacity, self.row_bytes = capacity, self._rows.itemsize + 1
        self.action_range, self.num_observed, self._generator = action_range, num_observed, generator
        # For the running episode of each simulator: the number of its last transition, and a possible blow-up.
        self._last, self._suspects = dict[int, int](), defaultdict[int, Suspects](Suspects)
        self._usual, self._has_failed = UsualValues(), False
        self._num_added = self._num_usable = 0

    @abstractmethod
    def sample(self, num_rows: int) -> RowsT:
        """Return a minibatch of transitions that are drawn uniformly, within each task."""

    def __len__(self) -> int:
        """Return the number of transitions that can be drawn."""
        return self._num_usable

    @property
    def is_full(self) -> bool:
        """Whether all rows are taken, also by transitions that cannot be drawn."""
        return self._num_added >= self._capacity

    def add(self, transitions: Columns) -> None:
        """Add transitions. Each continues the episode of the last one with the same `simulator`, unless that ended."""
        actions = self.action_range.to_policy(transitions["action"])
        names = "observation", "next_observation", "reward", "terminated", "truncated", "failed"
        for k, (simulator, action, *row) in enumerate(
            zip(transitions["simulator"].tolist(), actions, *(transitions[name] for name in names), strict=True)
        ):
            before, after, reward, is_terminated, is_truncated, has_failed = row
            suspects = self._suspects[simulator]
            if has_failed:
                self._has_failed = True
                self._end_episode(simulator, is_blow_up=suspects.are_huge)
                continue
            if self.by_task:
                self.by_task.add(transitions["task"][k], self._num_added)
            self._append(simulator, Transition(before, action, reward, after), is_terminated)
            # The rewards of a terminated episode are meant as they are.
            if is_terminated or is_truncated:
                self._end_episode(simulator, is_blow_up=not is_terminated and self._has_failed and suspects.have_grown)

    def reserve(self, num_rows: int) -> None:
        """Make room for a few more than `num_rows` transitions. A later growth needs the memory of a copy."""
        length = min(num_rows + num_rows // 8 + 1024, self._capacity)
        if length > len(self._rows):
            # The system provides the pages of zeros only when they are written.
            rows, is_usable = np.zeros(length, self._rows.dtype), np.zeros(length, np.bool_)
            used = slice(self._num_added)
            rows[used], is_usable[used] = self._rows[used], self._is_usable[used]
            self._rows, self._is_usable = rows, is_usable

    def end_episodes(self) -> None:
        """End all running episodes, as a stop of their simulators does."""
        for simulator, suspects in list(self._suspects.items()):
            self._end_episode(simulator, is_blow_up=suspects.have_grown)

    def _draw(self, num_rows: int) -> np.ndarray:
        """Return the indices [N] of random usable rows."""
        num_stored = min(self._num_added, self._capacity)
        if self.by_task:
            drawn = self.by_task.draw(num_rows, self._num_added - num_stored, self._generator)
            rows: np.ndarray = drawn % self._capacity
            if len(unusable := np.flatnonzero(~self._is_usable[rows])):
                rows[unusable] = self._generator.choice(np.flatnonzero(self._is_usable[:num_stored]), len(unusable))
            return rows
        rows = self._generator.integers(num_stored, size=num_rows)
        if not self._is_usable[rows].all():
            rows = self._generator.choice(np.flatnonzero(self._is_usable[:num_stored]), num_rows)
        return rows

    def _following(self, rows: np.ndarray) -> np.ndarray:
        """Return the row of the next step after each of some rows [N]; -1 if there is none that is usable."""
        following = self._rows["successor"][rows]
        return np.where(self._is_usable[following], following, -1)

    def _own_values(self, simulator: int, is_first: bool, transition: Transition) -> tuple[Any, ...]:
        """Return the values of `own_fields` for the next transition of a simulator, which may begin an episode."""
        return ()

    def _append(self, simulator: int, transition: Transition, is_terminated: bool) -> None:
        if (number := self._num_added) == len(self._rows):
            self.reserve(number)
        self._num_added += 1
        before, action, reward, after = transition
        last, suspects = self._last.get(simulator, -1), self._suspects[simulator]
        own = self._own_values(simulator, last < 0, transition)
        self._rows[number % self._capacity] = (*own, -1, (before, after), action, reward, is_terminated)
        self._rows["successor"][self._rows_of([last])] = number % self._capacity
        self._last[simulator] = number
        # Huge transitions wait until it is known whether their simulator fails.
        earlier, were_huge = suspects.numbers, suspects.are_huge
        suspects.add(number, self._usual.measure(np.append(after, reward)))
        if were_huge != suspects.are_huge:
            self._set_usable(earlier, were_huge)
        self._set_usable([number], not suspects.are_huge)

    def _end_episode(self, simulator: int, *, is_blow_up: bool) -> None:
        self._last.pop(simulator, None)
        self._set_usable(self._suspects.pop(simulator).numbers, not is_blow_up)

    def _set_usable(self, numbers: list[int], is_usable: bool) -> None:
        rows = self._rows_of(numbers)
        self._num_usable += is_usable * len(rows) - int(self._is_usable[rows].sum())
        self._is_usable[rows] = is_usable

    def _rows_of(self, numbers: list[int]) -> list[int]:
        """Return the rows of those transitions that are still in the buffer."""
        oldest = max(self._num_added - self._capacity, 0)
        return [number % self._capacity for number in numbers if number >= oldest]
