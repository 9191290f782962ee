"""Shows the local parameters of each task to rank 0, which evaluates the policy. No message may carry them."""

import time
from contextlib import suppress
from pathlib import Path

import numpy as np

from galampi.errors import ResultsError
from galampi.learning.policy import TrainablePolicy
from galampi.results.checkpoint import load_checkpoint, save_checkpoint

_TIME_SHARE = 0.02
"""Share of its time that a rank spends on writing. The trunk changes, so the heads must be recent."""


class LocalFiles:
    """The files `OUT/local/task-K.h5`. Rank K has task K, and keeps replacing that file. Local."""

    def __init__(self, out: Path, policy: TrainablePolicy, rank: int) -> None:
        self._z, self._indices = policy.z, policy.local_indices
        num_tasks = len(policy.job.environment.tasks) * bool(len(self._indices))
        self._paths = {task: out / "local" / f"task-{task:04d}.h5" for task in range(1, num_tasks)}
        self._own, self._due_s = self._paths.get(rank), 0.0

    def write(self, *, if_due: bool = False) -> None:
        """Write the local parameters of this rank, if rank 0 needs them."""
        if self._own and not (if_due and time.monotonic() < self._due_s):
            started_s = time.monotonic()
            save_checkpoint(self._own, {"values": self._z[self._indices]})
            self._due_s = started_s + (time.monotonic() - started_s) / _TIME_SHARE

    def read(self) -> dict[str, np.ndarray]:
        """Return on rank 0 the `indices` [L] of local parameters, if any, and their newest `values` [tasks, L]."""
        values = np.tile(self._z[self._indices], (1 + len(self._paths), 1))
        for task, path in self._paths.items():
            with suppress(ResultsError):  # Before its first update, a rank has the same values as this one.
                values[task] = load_checkpoint(path)["values"]
        return {"indices": self._indices, "values": values} if len(self._indices) else {}
