"""Joins backends that cannot mix tasks themselves: vector environments, games, and the built-in simulators."""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from galampi.environments.simulators import Simulators, Step, check_same_spaces, join_steps
from galampi.environments.watchdog import Failure, Watchdog
from galampi.errors import UserError
from galampi.job import EnvironmentSettings


class TaskParts(Simulators):
    """One batch of simulators for each task; the batches step one after the other."""

    def __init__(self, environment: EnvironmentSettings, first_number: int, parts: Sequence[Simulators]) -> None:
        """Take over the parts; raise UserError if their spaces differ."""
        bounds = [0, *accumulate(part.num_envs for part in parts)]
        self._parts = [(part, slice(*ends)) for part, ends in zip(parts, pairwise(bounds), strict=True)]
        for part, rows in self._parts:
            check_same_spaces(environment, first_number + rows.start, part.spaces(), parts[0].spaces(), first_number)
        super().__init__(environment, parts[0].spaces(), bounds[-1])
        self.description = {key: value for part in reversed(parts) for key, value in part.description.items()}
        self.watchdog = _Watchdogs(self._parts) if any(part.watchdog for part in parts) else None
        self.match_parts(self.parts)  # Tasks may order the keys of a Dict differently.

    def match_parts(self, parts: str) -> None:
        """Encode observations in the order of a policy's `parts`; raise UserError if they differ."""
        super().match_parts(parts)
        self._pass_on("match_parts", self.parts)

    def cut_first_episodes(self, lengths: np.ndarray) -> None:
        """Truncate the first episodes after `lengths` [B] steps, where the backend can."""
        for part, rows in self._parts:
            part.cut_first_episodes(lengths[rows])

    def read_statistics(self) -> dict[str, bytes]:
        """Return the statistics of the first simulator's wrappers."""
        return self._parts[0][0].read_statistics()

    def close(self) -> None:
        """Close all parts."""
        for part, _ in self._parts:
            part.close()

    def _pass_on(self, method: str, argument: Any) -> None:
        for part, _ in self._parts:
            getattr(part, method)(argument)

    def _start(self) -> Step:
        return self._join([part._begin()._replace(infos=None) for part, _ in self._parts])

    def _advance(self, actions: np.ndarray) -> Step:
        return self._join([part.step(actions[rows]) for part, rows in self._parts])

    def _join(self, steps: Sequence[Step]) -> Step:
        if len({step.masks is None for step in steps}) > 1:
            raise UserError("environment.tasks: only some tasks give action masks; all or none must")
        pairs = zip(steps, self._parts, strict=True)
        return join_steps(
            [step._replace(failures=_shifted(step.failures, rows), raw=part.raw) for step, (part, rows) in pairs]
        )


def _shifted(failures: Sequence[Failure], rows: slice) -> list[Failure]:
    return [failure._replace(simulator=rows.start + failure.simulator) for failure in failures]


class _Watchdogs(Watchdog):
    """The watchdogs of the parts, as one. It has no thread of its own."""

    def __init__(self, parts: Sequence[tuple[Simulators, slice]]) -> None:
        self._each = [(part.watchdog, rows) for part, rows in parts if part.watchdog]
        self.on_overdue = lambda waited_s: None
        for watchdog, _ in self._each:
            watchdog.on_overdue = lambda waited_s: self.on_overdue(waited_s)  # noqa: PLW0108

    @property
    def max_call_s(self) -> float:
        return max(watchdog.max_call_s for watchdog, _ in self._each)

    def stop(self) -> list[Failure]:
        return [failure for watchdog, rows in self._each for failure in _shifted(watchdog.stop(), rows)]
