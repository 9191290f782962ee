"""Detects hung simulators in a background thread.

The thread counts its polling periods instead of reading a clock, so a suspended job does not exceed a time limit.
"""

import ctypes
import logging
import signal
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from galampi.errors import UserError
from galampi.runtime.stop_signals import may_catch

log = logging.getLogger(__name__)

IDLE, CONSTRUCTOR, RESET, STEP, CLOSE = range(5)
_CALL_NAMES = {CONSTRUCTOR: "constructor", RESET: "reset", STEP: "step"}
_ADVICE = "; environment.step_timeout_s restarts a simulator that hangs, unless it runs in the rank's own process"
_MAX_PERIOD_S = 0.5
_MIN_OVERDUE_S = 10.0
_OVERDUE_FACTOR = 10
"""Without a time limit, a call is overdue after this multiple of the longest call, but at least `_MIN_OVERDUE_S`."""
_limits: list[Callable[[str, float], None]] = []
"""Function of each open `limit_hangs`, which gets the description and the duration of each overdue call."""


class Failure(NamedTuple):
    """An exception of a simulator, a result that is not finite, or a call from which it did not return.

    Attributes:
        simulator: Index of the simulator on this rank.
        episode: Number of its episode, from 1.
        error: The exception in one line.
        traceback: The whole traceback.
    """

    simulator: int
    episode: int
    error: str
    traceback: str


class Activity(ctypes.Structure):
    """The current call, episode and step of a simulator, which the watchdog polls. A worker shares it with its rank.

    Attributes:
        call: IDLE, CONSTRUCTOR, RESET, STEP or CLOSE.
        episode: Number of the episode, from 1.
        step: Number of the step in that episode; 0 in its reset.
    """

    _fields_ = [("call", ctypes.c_int64), ("episode", ctypes.c_int64), ("step", ctypes.c_int64)]


class Watchdog:
    """Watches the activities of simulators until `stop`, and logs a line for a call that is overdue.

    Attributes:
        longest_s: Duration of the longest call that has returned.
        on_overdue: Called in the thread, once a period, with the seconds that the oldest overdue call has taken.
    """

    def __init__(
        self,
        activities: Sequence[Activity],
        describe: Callable[[int, int, int], str],
        timeout_s: float,
        kill: Callable[[Failure], None] | None = None,
    ) -> None:
        """Start the thread.

        Args:
            activities: Activity of each simulator.
            describe: Function from the index of a simulator, its episode and its step to their name in messages.
            timeout_s: Time limit of a step or reset; 0 for none.
            kill: Called in the thread to end a call that exceeds the time limit; None if that is impossible.
        """
        self.longest_s = 0.0
        self.on_overdue: Callable[[float], Any] = lambda waited_s: None
        self._activities = activities
        self._describe, self._timeout_s, self._kill = describe, timeout_s, kill
        self._period_s = min(_MAX_PERIOD_S, timeout_s / 4 or _MAX_PERIOD_S)
        self._waited_s: dict[tuple[int, ...], float] = {}  # By index and activity.
        self._overdue: dict[tuple[int, ...], Failure] = {}
        self._stopped = threading.Event()
        arguments = weakref.ref(self), self._stopped, self._period_s
        threading.Thread(target=_run, args=arguments, name="galampi-watchdog", daemon=True).start()

    @property
    def max_call_s(self) -> float:
        """Upper bound on the duration of every call so far, without the time in which the process was suspended."""
        return max([*self._waited_s.values(), self.longest_s]) + 2 * self._period_s

    def stop(self) -> list[Failure]:
        """End the thread, and return the calls that were overdue."""
        self._stopped.set()
        return list(self._overdue.values())

    def check(self) -> None:
        """Count one period for each running call."""
        states = ((i, each.call, each.episode, each.step) for i, each in enumerate(self._activities) if each.call)
        running = dict.fromkeys(state for state in states if state[1] not in (IDLE, CLOSE))  # It may have returned.
        returned_s = [waited_s for key, waited_s in self._waited_s.items() if key not in running]
        self.longest_s = max([self.longest_s, *returned_s])
        # A call may have begun just before it is first seen.
        self._waited_s = {key: self._waited_s.get(key, -self._period_s) + self._period_s for key in running}
        max_s = self._timeout_s or max(_MIN_OVERDUE_S, _OVERDUE_FACTOR * self.longest_s)
        overdue: dict[tuple[int, ...], Failure] = {}
        for key, waited_s in self._waited_s.items():
            index, call, episode, step = key
            # A constructor may import and load for much longer than a step may take.
            if waited_s < (max(max_s, _MIN_OVERDUE_S) if call == CONSTRUCTOR else max_s):
                continue
            line = f"{self._describe(index, episode, step)}: the {_CALL_NAMES[call]} has not returned after"
            if self._kill is not None and self._timeout_s and call != CONSTRUCTOR:
                self._kill(Failure(index, episode, f"{line} {max_s:g} s (environment.step_timeout_s)", ""))
                continue
            line = f"{line} {round(waited_s, 2):g} s"
            if not self._overdue and not overdue:
                log.warning("%s; still waiting%s", line, "" if call == CONSTRUCTOR else _ADVICE)
            overdue[key] = Failure(index, episode, line, "")
            if _limits and call != CONSTRUCTOR:
                _limits[-1](line, waited_s)
        self._overdue = overdue
        if overdue:
            self.on_overdue(max(self._waited_s[key] for key in overdue))


def _run(reference: weakref.ref[Watchdog], stopped: threading.Event, period_s: float) -> None:
    """Check once a period. The weak reference lets the thread end when unclosed simulators are garbage-collected."""
    while not stopped.wait(period_s) and (watchdog := reference()) is not None:
        watchdog.check()
        del watchdog


@contextmanager
def limit_hangs(max_time_s: float) -> Iterator[None]:
    """Raise UserError in the body if a step or reset of any simulator is overdue and has taken `max_time_s`.

    There is no limit if `max_time_s` is 0, or outside the main thread.
    """
    lines: list[str] = []

    def on_overdue(line: str, waited_s: float) -> None:
        if 0 < max_time_s <= waited_s and not lines:
            lines.append(line)
            interrupt()

    def make_error() -> UserError:
        return UserError(f"{lines[0]}, and max_time_s is {max_time_s:g}")

    with _interruptible(signal.SIGVTALRM, make_error) as interrupt:
        _limits.append(on_overdue)
        try:
            yield
        finally:
            _limits.remove(on_overdue)


@contextmanager
def limit_time(timeout_s: float) -> Iterator[None]:
    """Raise TimeoutError in the body after a time; not outside the main thread."""
    with _interruptible(signal.SIGPROF, TimeoutError) as interrupt:
        timer = threading.Timer(timeout_s, interrupt)
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()


@contextmanager
def _interruptible(number: signal.Signals, make_error: Callable[[], Exception]) -> Iterator[Callable[[], None]]:
    """Yield a function by which another thread ends the body with an error, if this is the main thread."""
    if not may_catch():
        yield lambda: None
        return

    class Interruption(BaseException):
        """Not an Exception, so that no simulator catches it."""

    def stop_waiting(*_: object) -> None:
        raise Interruption

    before = signal.signal(number, stop_waiting)
    try:
        yield partial(signal.pthread_kill, threading.get_ident(), number)
    except Interruption:
        raise make_error() from None
    finally:
        signal.signal(number, before or signal.SIG_DFL)
