"""The work of a rank between two env steps and during a long one, and the reasons to end a rollout early."""

import logging
import math
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np

from galampi.environments import Failure
from galampi.environments.simulators import Step
from galampi.learning.rollouts.rollout import Episode, Rollout
from galampi.runtime.stop_signals import StopNow, may_catch
from galampi.training.optimizer_steps import OptimizerSteps
from galampi.training.output.recorder import Recorder
from galampi.training.rank import Rank

log = logging.getLogger(__name__)

_LONG_STEP_S = 0.25
_SIGNAL = signal.SIGVTALRM
_POLL_PERIOD_S = 0.02
"""Time between two looks at the other ranks. A look takes a good part of a cheap env step."""


class EnvSteps:
    """Collects the rollouts of a rank. One that ends early is the rank's last."""

    def __init__(self, rank: Rank, optimizer_steps: OptimizerSteps, recorder: Recorder) -> None:
        self._rank, self._optimizer_steps, self._recorder = rank, optimizer_steps, recorder
        self._poll_due_s, self._num_left, self._cuts_last = 0.0, math.inf, rank.job.rollouts.cuts_last
        self.long_steps = LongSteps(rank)
        rank.exchange.control.heartbeats.send_if_due(rank.collector.env_s)  # Later resets take as long as the first.

    def collect(self) -> tuple[Rollout, list[Episode]]:
        """Collect a rollout, with the remaining optimizer steps and rounds of the last one between its env steps."""
        rank = self._rank
        rank.simulators.set_job_env_steps(rank.counters.job_env_steps)
        rank.collector.resize(rank.counters.rollout_length)
        rank.exchange.control.begin_rollout()
        collected = rank.collector.collect(self._before_step, self._step, self._optimizer_steps.receive)
        if rank.transitions is not None and collected[0].share:
            rank.transitions.append(collected[0])
        self._recorder.record_failures()
        return collected

    def _before_step(self, t: int) -> bool:
        rank, collector = self._rank, self._rank.collector
        if collector.failures or collector.limit.pause_s:
            self._wait_for_restart()
        elif time.monotonic() >= self._poll_due_s:
            self._poll()
        has_changed = self._optimizer_steps.take_due(t, collector.rollout_length)
        # News of the other ranks' env steps come only with optimizer steps and messages.
        if (has_changed or not t) and self._cuts_last:
            self._num_left = rank.counters.env_steps_left
        if collector.num_env_steps >= self._num_left:
            raise StopNow
        return has_changed

    def _step(self, step_simulators: Callable[[np.ndarray], Step], actions: np.ndarray) -> Step:
        rank, started_s = self._rank, time.monotonic()
        if not rank.learner.policy.vector.is_on_host:
            rank.exchange.mailboxes.flush()  # The actions have come back, so the copies of messages have ended too.
        try:
            self.long_steps.begin_step()
            with rank.signals:
                step = step_simulators(actions)
        except Exception as error:
            if not np.isfinite(actions).all():  # The policy is at fault, and must not be saved.
                raise
            rank.error = error
            raise StopNow from None
        finally:
            self.long_steps.end_step()
        step_s = time.monotonic() - started_s
        if step_s > _POLL_PERIOD_S and (watchdog := rank.simulators.watchdog):
            rank.exchange.control.heartbeats.send_if_due(min(step_s, len(actions) * watchdog.max_call_s))
        return step

    def _poll(self) -> None:
        """Show that this rank is alive; raise StopNow if the job ends."""
        rank, self._poll_due_s = self._rank, time.monotonic() + _POLL_PERIOD_S
        rank.exchange.control.heartbeats.send_if_due(0.0)
        self._recorder.show_progress(rank.collector.num_env_steps)
        if rank.exchange.control.ends_rollout(
            is_interrupted=rank.is_interrupted, is_finished=rank.counters.is_out_of_time
        ):
            raise StopNow

    def _wait_for_restart(self) -> None:
        limit = self._rank.collector.limit
        until_s, limit.pause_s = time.monotonic() + limit.pause_s, 0.0
        self._recorder.record_failures()
        self._poll()
        while time.monotonic() < until_s:
            time.sleep(_POLL_PERIOD_S)
            self._poll()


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
            thread.join()  # Safe under UCX, where this thread has no connections of its own to close.
            signal.signal(_SIGNAL, before or signal.SIG_DFL)

    def _watch(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(_LONG_STEP_S):
            with self._mailbox_lock:
                if (now_s := time.monotonic()) - self._started_s > _LONG_STEP_S:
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
