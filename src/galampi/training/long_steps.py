"""Long env steps: a rank stays in touch with the others, and stops if its simulator hangs and is not restarted."""

import logging
import math
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from galampi.environments import Failure
from galampi.runtime.stop_signals import StopNow, may_catch
from galampi.training.rank import Rank

log = logging.getLogger(__name__)

_PERIOD_S = 0.25
_SIGNAL = signal.SIGVTALRM


class LongSteps:
    """Sends heartbeats from a thread during a step of the simulators, and gives the step up when the job has ended.

    The heartbeats stop with the job, so the others do not wait for a step that cannot be interrupted.
    """

    def __init__(self, rank: Rank) -> None:
        self._rank, self._started_s, self._deadline_s = rank, math.inf, math.inf
        self._mailbox_lock = threading.Lock()

    def begin_step(self) -> None:
        """Leave the mailboxes to the thread."""
        self._started_s = time.monotonic()

    def end_step(self) -> None:
        """Take the mailboxes back."""
        with self._mailbox_lock:
            self._started_s = math.inf

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Run the thread during the body, if the job has other ranks."""
        if self._rank.comm.size == 1 or not may_catch():
            yield
            return
        has_ended, before = threading.Event(), signal.signal(_SIGNAL, self._give_up)
        thread = threading.Thread(target=self._watch, args=(has_ended,), name="galampi-heartbeats", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
            signal.signal(_SIGNAL, before or signal.SIG_DFL)

    def _watch(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(_PERIOD_S):
            with self._mailbox_lock:
                if (now_s := time.monotonic()) - self._started_s > _PERIOD_S:
                    self._look(now_s)

    def _look(self, now_s: float) -> None:
        exchange = self._rank.exchange
        if not (exchange.mailboxes.stop_announced or self._rank.counters.is_out_of_time):
            exchange.control.heartbeats.send_if_due(0.0)
            return
        # The step gets half of the time that the others wait, and the checkpoint the other half.
        self._deadline_s = min(self._deadline_s, now_s + exchange.control.heartbeats.timeout_s / 2)
        if now_s >= self._deadline_s:
            signal.pthread_kill(threading.main_thread().ident or 0, _SIGNAL)

    def _give_up(self, *_: object) -> None:
        if self._started_s < math.inf:
            self._started_s = math.inf
            raise StopNow


def stop_waiting_at_max_time(rank: Rank) -> None:
    """Interrupt the rollout, as a stop signal does, if a simulator hangs when `max_time_s` is reached."""
    watchdog, thread = rank.simulators.watchdog, threading.get_ident()
    if watchdog is None or not may_catch():
        return

    def interrupt(waited_s: float) -> None:
        if rank.counters.is_out_of_time and rank.signals.caught is None:
            log.warning("max_time_s is reached; the rank stops waiting for its simulator")
            # The run counts as failed if this one call took more than half of the job time.
            rank.has_hung = waited_s > rank.counters.job_time_s / 2
            watchdog.stop()
            signal.pthread_kill(thread, signal.SIGUSR1)

    watchdog.on_overdue = interrupt


def find_hung_calls(rank: Rank) -> list[Failure]:
    """Return the simulator calls that were hanging when the rollout was interrupted, and log the first."""
    watchdog = rank.simulators.watchdog
    failures = watchdog.stop() if watchdog is not None else []
    if failures:
        rank.hung_call = failures[0].error
        log.warning("%s; the job ends without it; see /failures in %s", failures[0].error, rank.writer.path.name)
    return failures
