"""Schedule and contents of a rank's checkpoints."""

import time
from typing import Any

from galampi.errors import UserError
from galampi.policies.stored_policy import checkpoint_path
from galampi.results import save_checkpoint
from galampi.training.rank import Rank

_FIRST_SAVE_FRACTION = 0.1
"""Time of rank 0's first timed checkpoint, as a fraction of `every_s`. Other ranks wait up to twice as long."""


class CheckpointSchedule:
    """Saves a rank's checkpoint every `checkpoint.every_s` seconds and every `checkpoint.every_updates` updates.

    Ranks save at different times and after different updates, to spread the load on the file system.
    """

    def __init__(self, rank: Rank) -> None:
        self._rank = rank
        first_save_s = _FIRST_SAVE_FRACTION * rank.job.checkpoint.every_s
        self._due_s = rank.started_s + first_save_s * (1 + rank.comm.rank / rank.comm.size)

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
    """Save a checkpoint, keeping the previous one as a fallback. With `update`, save a permanent checkpoint."""
    state = checkpoint_state(rank, exact=exact)
    _check_folder_is_in_place(rank)
    save_checkpoint(checkpoint_path(rank.out, rank.comm.rank, update), state, keeps_previous=update is None)
    _check_folder_is_in_place(rank)
    rank.monitor.save_best()


def _check_folder_is_in_place(rank: Rank) -> None:
    """Raise UserError if the run folder is gone: a save would create a new one, apart from the results."""
    if not rank.writer.is_in_place:
        raise UserError(f"{rank.writer.path}: was renamed or removed during training; the run cannot continue")


def checkpoint_state(rank: Rank, *, exact: bool) -> dict[str, Any]:
    """Return the contents of a checkpoint. `exact` says that no message is in flight, so its weight can be resumed."""
    return {
        "num_ranks": rank.comm.size,
        "num_restarts": rank.start.num_restarts,
        "exact": exact,
        "time_s": rank.job_time_s,
        **rank.exchange.state(),
        "counters": {"update": rank.update, "env_steps": rank.env_steps, **rank.message_counts},
        "position": rank.writer.position()._asdict(),
        "monitor": rank.monitor.state(),
        "learner": rank.learner.state(),
    }
