"""Polls live runs for `watch`, `mirror` and `report --follow`, and handles the signals of these commands."""

import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from galampi.errors import ResultsError, UserError

GIVE_UP_AFTER_S = 60.0
"""Time for which errors are ignored: a resume replaces the files of a run."""


def poll_runs(folders: Iterable[Path], read: Callable[[Path], str], period_s: float) -> Iterator[dict[Path, str]]:
    """Read the runs that are not finished, yield the state of each run, and repeat until all are finished.

    A run whose reading fails keeps its state for a minute. Then it is `unreadable` until a reading succeeds.

    Args:
        folders: Folders of the runs.
        read: Reads the news of a run, and returns its status; `missing` before it begins.
        period_s: Time to sleep between two polls; 0 if the caller waits itself.

    Raises:
        UserError: Only finished and unreadable runs are left, or the first poll fails for another reason than the files
            of a run.
    """
    states = dict.fromkeys(folders, "missing")
    failing_since_s: dict[Path, float] = {}
    is_first = True
    while True:
        failure = None
        for folder in [folder for folder, state in states.items() if state != "finished"]:
            try:
                states[folder] = read(folder)
                failing_since_s.pop(folder, None)
            except UserError as error:
                if is_first and not isinstance(error, ResultsError):
                    raise
                now_s = time.monotonic()
                if now_s - failing_since_s.setdefault(folder, now_s) >= GIVE_UP_AFTER_S:
                    states[folder], failure = "unreadable", error
        yield states
        if set(states.values()) <= {"finished", "unreadable"}:
            if failure is not None:
                raise failure
            return
        is_first = False
        if period_s:
            time.sleep(period_s)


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
