"""Warn when another rank stops making progress, or when this rank stops sending or receiving messages."""

import logging
import time
from collections.abc import Sequence

import numpy as np

from galampi.gossip import Gossip
from galampi.gossip.averaging import Int64s

log = logging.getLogger(__name__)


class SilentRanks:
    """Monitor that logs warnings about ranks whose gossiped progress has stalled."""

    def __init__(self, hostnames: Sequence[str], rank: int) -> None:
        self._hostnames = hostnames
        self._rank = rank
        self._last_message_s = time.monotonic()
        self._last_progress_s = np.full(len(hostnames), self._last_message_s)
        self._warned_s = np.zeros(len(hostnames))
        self._progress = np.full(len(hostnames), -1, dtype=np.int64)
        self._num_messages = np.full(2, -1)

    def poll(self, progress: Int64s, gossip: Gossip, after_s: float, is_any_slow: bool = False) -> None:
        """Log a warning for each silent rank, and if this rank's messages do not get through. Local.

        Args:
            progress: Last known progress of every rank, [n].
            gossip: This rank's gossip, for its message counts.
            after_s: Time without progress after which a rank counts as silent; also the interval between warnings.
            is_any_slow: Whether some rank is in a long rollout, which explains a lack of messages.
        """
        now_s = time.monotonic()
        # Only the lowest rank that is not silent logs these warnings.
        logs_for_all = bool((now_s - self._last_progress_s[: self._rank] >= after_s).all())
        has_progressed = progress != self._progress
        self._last_progress_s[has_progressed] = now_s
        self._progress[:] = progress
        is_back = has_progressed & (self._warned_s > 0)
        is_due = now_s - np.maximum(self._last_progress_s, self._warned_s) >= after_s
        is_due[self._rank] = False
        self._warned_s[is_back], self._warned_s[is_due] = 0, now_s
        if logs_for_all:
            for rank in np.flatnonzero(is_back).tolist():
                log.warning("rank %d on %s responds again", rank, self._hostnames[rank])
            for rank in np.flatnonzero(is_due).tolist():
                silent_s = now_s - self._last_progress_s[rank]
                log.warning("rank %d on %s silent for %.0f s", rank, self._hostnames[rank], silent_s)

        num_messages = np.array([gossip.sent.sum(), gossip.received.sum()])
        is_stuck = num_messages == self._num_messages
        if is_stuck.any() and len(gossip.sent) and not is_any_slow:
            if now_s - self._last_message_s < after_s:
                return
            stuck = " or ".join(np.array(["sent", "received"])[is_stuck])
            log.warning("no message has been %s for %.0f s", stuck, now_s - self._last_message_s)
        self._num_messages, self._last_message_s = num_messages, now_s
