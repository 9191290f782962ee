"""Saves a rank's checkpoints, and decides when."""

import time

from galampi.errors import UserError
from galampi.policies.stored_policy import checkpoint_path
from galampi.results.checkpoint import RankState, save_checkpoint
from galampi.training.rank import Rank

_FIRST_SAVE_FRACTION = 0.1
"""Time of rank 0's first timed checkpoint, as a fraction of `every_s`. Other ranks wait up to twice as long."""


class CheckpointSchedule:
    """Saves a rank's checkpoint every `checkpoint.every_s` seconds and every `checkpoint.every_updates` updates.

    Ranks save at different times and after different updates, to spread the load on the file system.
    """

    def __init__(self, rank: Rank) -> None:
        self._rank, settings, comm = rank, rank.job.checkpoint, rank.comm
        self._offset = settings.every_updates * comm.rank // comm.size
        self._due_s = rank.counters.started_s + _FIRST_SAVE_FRACTION * settings.every_s * (1 + comm.rank / comm.size)

    def save_if_due(self) -> None:
        """Save a checkpoint if it is time for one."""
        settings, update, now_s = self._rank.job.checkpoint, self._rank.counters.update, time.monotonic()
        if now_s >= self._due_s or update % settings.every_updates == self._offset:
            save(self._rank, exact=False)
            self._due_s = now_s + settings.every_s
        if settings.keep_every_updates and update % settings.keep_every_updates == 0:
            save(self._rank, exact=False, update=update)


def save(rank: Rank, *, exact: bool, update: int | None = None) -> None:
    """Save a checkpoint, keeping the previous one as a fallback. With `update`, save a permanent checkpoint."""
    if rank.transitions is not None:
        rank.transitions.save()  # A checkpoint must never count env steps whose transitions could be lost.
    state = checkpoint_state(rank, exact=exact)
    _check_folder_is_in_place(rank)
    rank.scoring.local_files.write()
    save_checkpoint(checkpoint_path(rank.out, rank.comm.rank, update), state, keeps_previous=update is None)
    _check_folder_is_in_place(rank)
    rank.scoring.save_best()


def _check_folder_is_in_place(rank: Rank) -> None:
    """Raise UserError if the run folder is gone: a save would create a new one, apart from the results."""
    if not rank.writer.is_in_place:
        raise UserError(f"{rank.writer.path}: was renamed or removed during training; the run cannot continue")


def checkpoint_state(rank: Rank, *, exact: bool) -> RankState:
    """Return the contents of a checkpoint. `exact` says that no message is in flight, so its weight can be resumed."""
    exchange = rank.exchange.state()
    return {
        "num_ranks": rank.comm.size,
        "num_restarts": rank.start.num_restarts,
        "exact": exact,
        "time_s": rank.counters.job_time_s,
        "weight": exchange["weight"],
        "step_scale": exchange["step_scale"],
        "counters": {
            "update": rank.counters.update,
            "env_steps": rank.counters.env_steps,
            **rank.counters.message_counts,
        },
        "position": rank.writer.position()._asdict(),
        "monitor": rank.scoring.state(),
        "local": {"indices": indices} if len(indices := rank.learner.policy.local_indices) else {},
        "learner": rank.learner.state() | exchange["method"],
    }
