"""Time limits on waiting for other ranks at the end of a job. All times are arguments, so a simulation can use them."""

from collections.abc import Sequence
from enum import Enum, auto
from statistics import median

import numpy as np

from galampi.gossip.averaging import Int64s
from galampi.gossip.mailbox_protocol import Stage

SIGNALLED_PATIENCE_S = 5.0
"""Time limit after a signal to stop."""
SAVING_PATIENCE_S = 20.0
"""Time limit after a signal for a rank that saves: by default Slurm kills 30 s after it has asked to stop."""
NUM_TIMED_UPDATES = 9
"""Number of updates whose median is the typical time of an update: a single stall does not count."""


class EndStep(Enum):
    """Next action of a rank that has sent its last message; see `Gossip.end`."""

    WAIT = auto()  # Call again after a moment.
    SAVE = auto()  # Save a checkpoint: all messages have been averaged.
    SAVE_ALONE = auto()  # Save a checkpoint: messages of a silent rank may be lost.
    GIVE_UP = auto()  # End the job without the ranks that have not saved.


def silent_after_s(min_s: float, took_s: Sequence[float]) -> float:
    """Return the time after which another rank counts as silent: `min_s`, or two of this rank's typical updates.

    `took_s` holds the durations of the rank's last `NUM_TIMED_UPDATES` updates, and is empty before the first.
    """
    return max(min_s, 2 * median(took_s or (0.0,)))


def is_heard_of(method: str) -> bool:
    """Whether ranks receive each other's progress during training with this `gossip.method`.

    Without exchange a slow rank looks like a lost one, so there is no time limit until a signal comes.
    """
    return method != "none"


class Patience:
    """Time limit of a rank that waits for others at its end.

    Its methods take the time `now_s`, the time `signalled_s` of a signal to stop or None, and the `stages` of all
    ranks, [n].
    """

    def __init__(self, since_s: float, silent_after_s: float, *, hears: bool = True) -> None:
        """Begin to wait.

        Args:
            since_s: Time at which the rank began to wait.
            silent_after_s: Time after which an unresponsive rank counts as silent; 0 if one is known to be lost.
            hears: Result of `is_heard_of` for the job's method. If False, the rank waits until a signal arrives.
        """
        self._since_s = since_s
        self._silent_after_s = max(silent_after_s, SIGNALLED_PATIENCE_S)
        self._hears = hears
        self._over_s: float | None = None
        self._saved_s: float | None = None

    def is_over(self, now_s: float, signalled_s: float | None) -> bool:
        """Whether the time limit is over for a rank that does not answer."""
        if signalled_s is not None and now_s - max(self._since_s, signalled_s) > SIGNALLED_PATIENCE_S:
            return True
        return self._hears and now_s - self._since_s > self._silent_after_s

    def is_over_for_messages(self, stages: Int64s, now_s: float, signalled_s: float | None) -> bool:
        """Whether to stop waiting for messages.

        Once one rank has given up, the others need not wait as long again. A rank that saves gets more time: the file
        system may be busy with the checkpoints of all ranks.
        """
        if (stages == Stage.SAVED_ALONE).any():
            return True
        return self.is_over(now_s, signalled_s) and not self._lets_save(stages, now_s, signalled_s)

    def ends_job(self, rank: int, stages: Int64s, now_s: float, signalled_s: float | None) -> bool:
        """Whether `rank`, which has saved, ends the job without the ranks that have not.

        Draining ranks get twice the time limit. All ranks get a grace period after this rank has saved, because they
        save as soon as they learn of it. The lowest rank that has saved ends the job. If it fails to, any other rank
        does after waiting as long again.
        """
        is_at_end = bool(((stages >= Stage.DRAINING) & (stages <= Stage.SENT_ALL)).any())
        is_at_end = is_at_end or self._lets_save(stages, now_s, signalled_s)
        if self._saved_s is None:
            self._saved_s = now_s
        may_save_now = now_s - self._saved_s <= SIGNALLED_PATIENCE_S
        since_s = self._since_s
        if not self._hears:
            since_s = now_s if signalled_s is None else max(since_s, signalled_s)
        is_early = is_at_end or may_save_now or not self.is_over(now_s, signalled_s)
        if now_s - since_s <= 2 * self._silent_after_s and is_early:
            self._over_s = None
            return False
        if self._over_s is None:
            self._over_s = now_s
        is_first = rank == int(np.flatnonzero(stages >= Stage.SAVED)[0])
        return is_first or now_s - self._over_s > max(self._over_s - since_s, SIGNALLED_PATIENCE_S)

    def _lets_save(self, stages: Int64s, now_s: float, signalled_s: float | None) -> bool:
        """Whether some rank is saving and is still within its time limit."""
        since_s = self._since_s if signalled_s is None else max(self._since_s, signalled_s)
        limit_s = 2 * self._silent_after_s if signalled_s is None else SAVING_PATIENCE_S
        return bool((stages == Stage.SAVING).any()) and now_s - since_s <= limit_s
