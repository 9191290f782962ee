"""Read the rows of a rank as points of curves over its env steps."""

from collections.abc import Iterator
from itertools import chain
from math import isfinite
from typing import Literal

import numpy as np

from galampi.analysis.mean_returns import episodes, task_curves
from galampi.analysis.steps_and_times import Rows
from galampi.results.reader import RankFile, Table, open_run
from galampi.results.schema import EPISODES, EVALUATIONS, TASK_NAMES

Point = tuple[int, float, dict[str, float]]
"""One row: env steps of the rank, job time, and finite values by tag, as `updates/entropy`."""

_TAIL_ROWS = 4096
_TASKS = "tasks"
READINGS = (f"{_TASKS}/", f"{EVALUATIONS.name}/")
"""Prefixes of the tags of `RankRows.readings`."""


class RankRows:
    """Rows that a rank has recorded so far; all methods raise ResultsError while a resume replaces the file.

    Attributes:
        name: `rank-0000`.
        num_restarts: Number of resumes.
        first_s: Job time of the first recorded update; None if there is none. A resume does not change it, so another
            value means that the run was restarted from scratch.
        tables: Names of the tables whose rows are curves. Env steps ascend in them.
        readings: Curves with few rows, which may come later than other rows of their env steps: evaluations, and on
            rank 0 the recent returns of all ranks by task.
    """

    tables = ("updates", "episodes")

    def __init__(self, file: RankFile, before: RankRows | None = None) -> None:
        """Read the `readings`, continuing those of the previous poll. Other rows are read on demand."""
        self._file = file
        self.rank = file.rank
        self.name = file.path.stem
        self.num_restarts, self.first_s = file.version
        self.readings = {EVALUATIONS.name: [*chain(*self._read_table(EVALUATIONS.name, 0))]}
        if file.rank == 0 and TASK_NAMES in file.attributes:
            known = before.readings.get(_TASKS, []) if before and before._file.version == file.version else []
            self.readings[_TASKS] = known + self._task_returns(known[-1][1] if known else 0.0)

    def read(self, name: str, start: int) -> Iterator[list[Point]]:
        """Yield the rows of a table or of one of the `readings`, from an index on, a few thousand at a time."""
        if name not in self.readings:
            yield from self._read_table(name, start)
        elif points := self.readings[name][start:]:
            yield points

    def _read_table(self, name: str, start: int) -> Iterator[list[Point]]:
        table: Table = getattr(self._file, name)
        for begin in range(start, table.num_rows, _TAIL_ROWS):
            columns = table.read(start=begin, stop=begin + _TAIL_ROWS)
            columns.pop(EPISODES.scale, None)
            yield _to_points(name, columns)

    def first_row(self, name: str, step: int, side: Literal["left", "right"] = "left") -> int:
        """Return the index of a table's first row from these env steps on, or after them; see `numpy.searchsorted`."""
        if name in self.readings:
            return int(np.searchsorted([point[0] for point in self.readings[name]], step, side))
        table: Table = getattr(self._file, name)
        # The row is nearly always near the end.
        start = max(0, table.num_rows - _TAIL_ROWS)
        steps = table.read("env_steps", start=start)["env_steps"]
        if start and steps[0] >= step:
            start, steps = 0, table["env_steps"]
        return start + int(np.searchsorted(steps, step, side))

    def resumed_at(self, num_known: int) -> int:
        """Return the lowest env steps at which the rank resumed, over all restarts after the first `num_known`."""
        rows = self._file.updates.read("update", "env_steps")
        restarts = self._file.restarts.read("update", start=num_known)["update"]
        last = np.searchsorted(rows["update"], restarts, side="right")
        return int(min(np.append(0, rows["env_steps"])[last], default=0))

    def _task_returns(self, after_s: float) -> list[Point]:
        """Return each task's return, their mean and the worst, at the updates after a job time that have a sketch."""
        rows = self._file.updates.read("time_s", "env_steps")
        is_new = np.isin(rows["time_s"], self._file.sketches["time_s"]) & (rows["time_s"] > after_s)
        if not is_new.any():
            return []
        columns = {name: values[is_new] for name, values in rows.items()}
        curves = task_curves(episodes(open_run(self._file.path.parent)), "time_s", columns["time_s"])
        columns["mean_return"] = np.mean([*curves.values()], axis=0)
        columns["worst_return"] = np.min([*curves.values()], axis=0)
        columns |= {f"return/{task}": returns for task, returns in curves.items()}
        return [point for point in _to_points(_TASKS, columns) if point[2]]


def _to_points(table: str, columns: Rows) -> list[Point]:
    """Return a point for each row of some columns, which include `env_steps` and `time_s`."""
    lists = {name: values.tolist() for name, values in columns.items()}
    steps, times_s = lists.pop("env_steps"), lists.pop("time_s")
    tags = [f"{table}/{name}" for name in lists]
    return [
        (step, time_s, {tag: value for tag, value in zip(tags, values, strict=True) if isfinite(value)})
        for step, time_s, *values in zip(steps, times_s, *lists.values(), strict=True)
    ]
