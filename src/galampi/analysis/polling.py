"""Signals and errors in commands that poll runs."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

GIVE_UP_AFTER_S = 60.0
"""Time for which errors are ignored: a resume replaces the files of a run."""


class PassingErrors:
    """Time of the first of several errors in succession, to ignore errors that pass within a minute."""

    since_s: float | None = None

    def clear(self) -> None:
        """Note a success."""
        self.since_s = None

    def is_lasting(self) -> bool:
        """Note an error, and return whether there has been no success for a minute."""
        now_s = time.monotonic()
        self.since_s = self.since_s or now_s
        return now_s - self.since_s >= GIVE_UP_AFTER_S


@contextmanager
def terminated_as_interrupted() -> Iterator[None]:
    """Raise KeyboardInterrupt on SIGTERM too, so that the body can close its files."""
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


@contextmanager
def delay_interrupts() -> Iterator[None]:
    """Delay Ctrl-C and SIGTERM until the end of the body, which must be short."""
    received: list[int] = []
    previous = {
        number: signal.signal(number, lambda number, frame: received.append(number))
        for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
        if received:
            signal.raise_signal(received[0])
