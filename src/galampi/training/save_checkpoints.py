"""Schedule and contents of a rank's checkpoints."""

import time
from typing import Any

from galampi.errors import UserError
from galampi.policies.stored_policy import checkpoint_path
from galampi.results import save_checkpoint
from galampi.training.rank import Rank

_FIRST = 0.1
"""Time of the first checkpoint, as a fraction of the checkpoint interval."""


class CheckpointSchedule:
    """Saves checkpoints of a rank by the clock and by updates.

    Ranks save at different times and after different updates, to spread the load on the file system.
    """

    def __init__(self, rank: Rank) -> None:
        self._rank = rank
        self._due_s = rank.started_s + _FIRST * rank.job.checkpoint.every_s * (1 + rank.comm.rank / rank.comm.size)

    def save_if_due(self) -> None:
        """Save a checkpoint if it is time for one."""
        rank, settings, now_s = self._rank, self._rank.job.checkpoint, time.monotonic()
        offset = settings.every_updates * rank.comm.rank // rank.comm.size
        if now_s >= self._due_s or rank.update % settings.every_updates == offset:
            save(rank, exact=False)
            self._due_s = now_s + settings.every_s
        if settings.keep_every_updates and rank.update % settings.keep_every_updates == 0:
            save(rank, exact=False, update=rank.update)


def save(rank: Rank, *, exact: bool, update: int | None = None) -> None:
    """Save the newest checkpoint, and keep the previous one; with `update`, save a permanent checkpoint."""
    state = checkpoint_of(rank, exact=exact)
    # If the folder was renamed, the checkpoint would land in a new folder, apart from the results.
    if not rank.writer.is_in_place:
        raise UserError(f"{rank.writer.path}: was renamed or removed, with the earlier results")
    save_checkpoint(checkpoint_path(rank.out, rank.comm.rank, update), state, keeps_previous=update is None)
    rank.monitor.save_best()


def checkpoint_of(rank: Rank, *, exact: bool) -> dict[str, Any]:
    """Return the contents of a checkpoint; `exact` if all messages have arrived."""
    return {
        "num_ranks": rank.comm.size,
        "num_restarts": rank.start.num_restarts,
        "exact": exact,
        "time_s": rank.job_time_s,
        **rank.exchange.state(),
        "counters": {"update": rank.update, "env_steps": rank.env_steps, **rank.counts},
        "position": rank.writer.position()._asdict(),
        "monitor": rank.monitor.state(),
        "learner": rank.learner.state(),
    }
