"""How a rank waits for the others, and when it gives up: in allreduce and reproducible gossip, and at a job's end."""

import time
from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum, auto
from itertools import cycle
from statistics import median

import numpy as np

from galampi.errors import LostRankError
from galampi.gossip.averaging import Int64s
from galampi.gossip.mailbox_protocol import Stage

SIGNAL_TIMEOUT_S = 5.0
"""Timeout for other ranks after a stop signal. It is also the minimum of all timeouts at the end of a job."""
SAVING_TIMEOUT_S = 20.0
"""Timeout after a stop signal for a rank that is saving. By default Slurm kills a job 30 s after the signal."""
NUM_TIMED_UPDATES = 9
"""Number of recent updates whose median duration is the typical update time. The median ignores a single stall."""
_MAX_POLL_GAP_S = 1.0
"""Maximum time between two polls that counts as waiting."""
_EAGER_POLLS, _POLL_PERIOD_S, _MAX_POLL_PERIOD_S = 20, 5e-5, 5e-3
"""Number of polls without a sleep, and limits of each later sleep, which is 1 % of the time waited so far."""


class EndStep(Enum):
    """Next action of a rank that has sent its last message; see `Gossip.end`."""

    WAIT = auto()  # Sleep briefly, then ask again.
    SAVE = auto()  # Save a checkpoint: all messages have been averaged.
    SAVE_ALONE = auto()  # Save a checkpoint: messages of a silent rank may be lost.
    GIVE_UP = auto()  # End the job without the ranks that have not saved.


def silent_after_s(min_s: float, durations_s: Sequence[float]) -> float:
    """Return the time after which another rank counts as silent: twice the typical update time, at least `min_s`.

    `durations_s` holds the durations of this rank's last `NUM_TIMED_UPDATES` updates, and is empty before the first.
    """
    return max(min_s, 2 * median(durations_s or (0.0,)))


def timeout_after_signal_s(promised_s: float) -> float:
    """Return the timeout after a stop signal, which a rank in an env step of up to `promised_s` may have missed."""
    return min(max(SIGNAL_TIMEOUT_S, promised_s), SAVING_TIMEOUT_S - SIGNAL_TIMEOUT_S)


class EndTimeout:
    """Decides how long a rank waits for the others at the end of a job.

    A rank waits twice: for the last messages, and after saving for the checkpoints of the other ranks.

    The methods take the current time `now_s`, the time `signalled_s` of a stop signal (None without one), and the
    `stages` of all ranks, [n]. They read no clock, so a simulation can pass virtual times.
    """

    def __init__(
        self, since_s: float, silent_after_s: float, *, shares_progress: bool = True, promised_s: float = 0.0
    ) -> None:
        """Start the timeout.

        Args:
            since_s: Time at which the rank began to wait.
            silent_after_s: Time after which an unresponsive rank counts as silent; 0 if one is known to be lost.
            shares_progress: Whether ranks know each other's progress. If not, a straggler looks like a lost rank, so
                there is no timeout until a stop signal arrives.
            promised_s: Time that the slowest rank may need for an env step.
        """
        self._since_s = since_s
        self._silent_after_s = max(silent_after_s, SIGNAL_TIMEOUT_S, promised_s)
        self._after_signal_s = timeout_after_signal_s(promised_s)
        self._shares_progress = shares_progress
        # Time at which this rank began to wait for the checkpoints, and time at which that wait expired.
        self._saved_s: float | None = None
        self._expired_s: float | None = None

    def has_expired(self, now_s: float, signalled_s: float | None) -> bool:
        """Return whether the timeout for an unresponsive rank has expired."""
        if signalled_s is not None and now_s - max(self._since_s, signalled_s) > self._after_signal_s:
            return True
        return self._shares_progress and now_s - self._since_s > self._silent_after_s

    def has_expired_for_messages(self, stages: Int64s, now_s: float, signalled_s: float | None) -> bool:
        """Return whether this rank should stop waiting for the last messages.

        Once one rank has stopped waiting, all do. A rank that is saving gets more time, because the file system may be
        busy with the checkpoints of all ranks.
        """
        if (stages == Stage.SAVED_ALONE).any():
            return True
        return self.has_expired(now_s, signalled_s) and not self._is_saving_in_time(stages, now_s, signalled_s)

    def should_end_job(self, rank: int, stages: Int64s, now_s: float, signalled_s: float | None) -> bool:
        """Return whether `rank` should end the job without the ranks that have not saved. Call at each poll.

        The wait lasts up to twice the timeout while some rank is draining or saving. It also includes a grace period
        after this rank's save, so that the others can notice it and save too. The lowest rank that has saved then ends
        the job. In case it fails, every other rank does so after waiting as long again.
        """
        if self._saved_s is None:
            self._saved_s = now_s
        keeps_waiting = (
            bool(((stages >= Stage.DRAINING) & (stages <= Stage.SENT_ALL)).any())
            or self._is_saving_in_time(stages, now_s, signalled_s)
            or now_s - self._saved_s <= SIGNAL_TIMEOUT_S
            or not self.has_expired(now_s, signalled_s)
        )
        start_s = self._start_s(now_s, signalled_s)
        if keeps_waiting and now_s - start_s <= 2 * self._silent_after_s:
            self._expired_s = None
            return False
        if self._expired_s is None:
            self._expired_s = now_s
        is_lowest = rank == int(np.flatnonzero(stages >= Stage.SAVED)[0])
        return is_lowest or now_s - self._expired_s > max(self._expired_s - start_s, SIGNAL_TIMEOUT_S)

    def _start_s(self, now_s: float, signalled_s: float | None) -> float:
        """Return the time from which the wait counts. Without shared progress it counts only after a stop signal."""
        if self._shares_progress:
            return self._since_s
        return now_s if signalled_s is None else max(self._since_s, signalled_s)

    def _is_saving_in_time(self, stages: Int64s, now_s: float, signalled_s: float | None) -> bool:
        """Return whether some rank is saving, and the longer timeout for saving has not expired."""
        since_s = self._since_s if signalled_s is None else max(self._since_s, signalled_s)
        limit_s = 2 * self._silent_after_s if signalled_s is None else SAVING_TIMEOUT_S
        return bool((stages == Stage.SAVING).any()) and now_s - since_s <= limit_s


class Waiting:
    """The waits of one rank while it trains. They keep no core busy."""

    def __init__(self, gives_up: Callable[[float, float], bool], num_steps: int) -> None:
        """`gives_up` gets the seconds waited so far, and this rank's typical work on `num_steps` optimizer steps.

        These must make a whole update, because most of PPO's steps follow each other without an env step.
        """
        self._gives_up, self._steps = gives_up, cycle(range(num_steps))
        self._durations_s: deque[float] = deque(maxlen=NUM_TIMED_UPDATES)
        self._returned_s = time.monotonic()

    def begin_step(self) -> None:
        """Note how long this rank has worked since its last wait."""
        if next(self._steps) == 0:
            self._durations_s.append(0.0)
        self._durations_s[-1] += time.monotonic() - self._returned_s

    def until(self, is_ready: Callable[[], bool]) -> None:
        """Poll a condition until it holds; raise LostRankError if `gives_up` returns True."""
        waited_s, polled_s = 0.0, time.monotonic()
        num_polls = 0
        while not is_ready():
            num_polls += 1
            # A long gap between polls does not count as waiting: this rank was suspended, and maybe the others too.
            waited_s += min(time.monotonic() - polled_s, _MAX_POLL_GAP_S)
            polled_s = time.monotonic()
            if self._gives_up(waited_s, median(self._durations_s)):
                raise LostRankError(f"a rank has not answered for {waited_s:.0f} s")
            # Spinning would delay other ranks that share this core.
            time.sleep(0 if num_polls < _EAGER_POLLS else min(max(_POLL_PERIOD_S, waited_s / 100), _MAX_POLL_PERIOD_S))
        self._returned_s = time.monotonic()
