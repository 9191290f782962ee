"""Waits for other ranks without keeping a core busy, for allreduce and reproducible gossip."""

import time
from collections import deque
from collections.abc import Callable
from itertools import cycle
from statistics import median

from galampi.errors import LostRankError
from galampi.gossip.end_timeout import NUM_TIMED_UPDATES

_MAX_POLL_GAP_S = 1.0
"""Maximum time between two polls that counts as waiting."""
_EAGER_POLLS, _POLL_PERIOD_S, _MAX_POLL_PERIOD_S = 20, 5e-5, 5e-3
"""Number of polls without a sleep, and limits of each later sleep, which is 1 % of the time waited so far."""


class Waiting:
    """The waits of one rank."""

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
