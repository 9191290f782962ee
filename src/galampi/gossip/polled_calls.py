"""A queue of network calls that never block, so that one thread can advance them all. Uses no MPI."""

from collections import deque
from collections.abc import Hashable, Iterator
from itertools import islice
from threading import Lock

_DONE = object()


class PolledCalls:
    """Generators that yield while they wait for the network. Calls with the same key run in order."""

    def __init__(self, max_active: int | None) -> None:
        """Create an empty queue, in which at most `max_active` calls wait for the network at the same time."""
        self._max_active, self._lock = max_active, Lock()
        self._calls: dict[Hashable, deque[Iterator[None]]] = {}

    def __bool__(self) -> bool:
        return bool(self._calls)

    def add(self, key: Hashable, call: Iterator[None]) -> None:
        """Queue a call. Any thread may do so."""
        with self._lock:
            self._calls.setdefault(key, deque()).append(call)

    def advance(self) -> None:
        """Run the active calls until each waits. Only one thread may do so."""
        with self._lock:
            active = list(islice(self._calls.items(), self._max_active))
        for key, calls in active:
            while calls and next(calls[0], _DONE) is _DONE:
                calls.popleft()
            with self._lock:
                if not calls:
                    del self._calls[key]
