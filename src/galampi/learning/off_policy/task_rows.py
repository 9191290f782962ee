"""Draws transitions by task, so that a task with more transitions in a buffer does not count more."""

from array import array
from bisect import bisect_left

import numpy as np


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
