"""Stop a rank whose simulator hangs in a step or reset and is not restarted."""

import logging
import signal
import threading

from galampi.environments import Failure
from galampi.runtime.stop_signals import may_catch
from galampi.training.rank import Rank

log = logging.getLogger(__name__)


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
