"""Tells a straggler from a lost rank: during a long rollout, a rank says now and then that it is alive."""

import math
import time

from galampi.gossip.end_timeout import SIGNAL_TIMEOUT_S
from galampi.gossip.mailbox_protocol import MailboxRules

_BEATS_PER_TIMEOUT = 4
_STEP_FACTOR = 3
"""A rank promises its next heartbeat within this multiple of its longest env step, if the timeout is shorter."""


class Heartbeats:
    """Sends the heartbeats of a rank, and listens to those of the others. Ranks with short rollouts send none."""

    def __init__(self, mailboxes: MailboxRules, silent_after_s: float) -> None:
        self._mailboxes, self._period_s = mailboxes, silent_after_s / _BEATS_PER_TIMEOUT
        self._promised_s, self._num_heard, self._heard_s = 0.0, 0, -math.inf
        self.postpone()

    @property
    def timeout_s(self) -> float:
        """Minimum time for which the other ranks wait for this one at the normal end of a job."""
        return max(self._period_s * _BEATS_PER_TIMEOUT, self._promised_s, SIGNAL_TIMEOUT_S)

    def postpone(self) -> None:
        """Start a period, because an update shows as much as a heartbeat."""
        self._due_s = time.monotonic() + self._period_s

    def send_if_due(self, step_s: float) -> None:
        """Note an env step that took this long. One-sided; does not wait."""
        has_slowed = _STEP_FACTOR * step_s > max(2 * self._promised_s, self._period_s)
        self._promised_s = max(self._promised_s, _STEP_FACTOR * step_s)
        if has_slowed or time.monotonic() >= self._due_s:
            self._mailboxes.beat(self._promised_s)
            self.postpone()

    def quiet_s(self) -> float:
        """Return the time since this method found a new heartbeat of another rank."""
        if (num_heard := int(self._mailboxes.num_beats.sum())) != self._num_heard:
            self._num_heard, self._heard_s = num_heard, time.monotonic()
        return time.monotonic() - self._heard_s
