"""Handlers of the signals that ask a job to save and stop."""

import os
import signal
import threading
import time
from types import FrameType
from typing import Self

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP)


class StopNow(BaseException):
    """Ends code that may be cut short, mostly after a signal. Not an Exception, so that no simulator catches it."""


class StopSignals:
    """Catches the signals that ask a job to stop, from its creation until `release`.

    A second signal cannot interrupt the saving. SIGHUP stays ignored if it was ignored at the start, as under nohup.

    As a context manager it marks code that may be cut short: a signal that comes in the body, or came before, raises
    `StopNow` there.

    Attributes:
        caught: First signal that came; None if none did.
        caught_at_s: Monotonic time at which it came.
        num_caught: Number of signals that came.
    """

    def __init__(self) -> None:
        """Set the handlers, if this is the main thread. Local."""
        self.caught: signal.Signals | None = None
        self.caught_at_s: float | None = None
        self.num_caught = 0
        self._cuts_short = False
        self._process = os.getpid()
        self._before = {
            number: signal.signal(number, self._catch)
            for number in (STOP_SIGNALS if may_catch() else ())
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN
        }

    def reinstall(self) -> None:
        """Set the handlers again, because the user's code may have replaced them. Local."""
        for number in self._before if may_catch() else ():
            signal.signal(number, self._catch)

    def release(self) -> None:
        """Restore the previous signal handlers. Local; call it from the thread that created this object."""
        for number, handler in self._before.items():
            # None: the handler was set from C, and Python cannot restore it.
            signal.signal(number, signal.SIG_DFL if handler is None else handler)

    def __enter__(self) -> Self:
        self._cuts_short = True
        if self.caught is not None:
            self._cuts_short = False
            raise StopNow
        return self

    def __exit__(self, *error: object) -> None:
        self._cuts_short = False

    def _catch(self, number: int, frame: FrameType | None) -> None:
        if end_if_forked(number, self._process):
            return
        self.num_caught += 1
        if self.caught is None:
            self.caught = signal.Signals(number)
            self.caught_at_s = time.monotonic()
        if self._cuts_short:
            self._cuts_short = False
            raise StopNow


def is_stop_pending() -> bool:
    """Return whether the installed `StopSignals` have caught a signal; for waits in code that is not given them."""
    signals = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    return isinstance(signals, StopSignals) and signals.caught is not None


def may_catch() -> bool:
    """Return whether this thread may set signal handlers, which only the main thread may."""
    return threading.current_thread() is threading.main_thread()


def leave_stop_signals_to_rank() -> None:
    """Let this child of a rank outlive the stop signals, which Slurm sends to all processes of a job.

    It gets handlers, not SIG_IGN: programs that it starts would inherit SIG_IGN, and could no longer be stopped.
    """
    own_id = os.getpid()
    for number in STOP_SIGNALS:
        signal.signal(number, lambda number, frame: end_if_forked(number, own_id))


def end_if_forked(number: int, process: int) -> bool:
    """Return, in a signal handler, whether this process was forked from the one that set the handler.

    Processes that environments fork inherit the handlers of a rank. There SIGTERM and SIGINT end the process, and other
    signals, which ask ranks to save, do nothing.
    """
    if os.getpid() == process:
        return False
    if number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    return True
