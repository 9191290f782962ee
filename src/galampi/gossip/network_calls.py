"""Two ways to make a rank's network calls so that training never waits: by polling, and in threads. Uses no MPI."""

import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from itertools import islice
from queue import SimpleQueue

_MAX_THREADS = 64
_STUCK_S = 1.0
"""If no call finishes for this long, the threads count as stuck, and up to `_MAX_THREADS` more may start."""
_DONE = object()


class PolledCalls:
    """Generators that yield while they wait, so that one thread advances them all. Those of one key run in order."""

    def __init__(self, max_active: int | None) -> None:
        """Create an empty queue, in which at most `max_active` calls wait for the network at the same time."""
        self._max_active, self._lock = max_active, threading.Lock()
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


class NetworkThreads:
    """Thread pool for blocking network calls. Calls with the same key run in order.

    An unresponsive peer blocks one thread and the calls with its key. The pool grows beyond `_MAX_THREADS` only when
    many peers, such as a whole node, do not answer. So a job of a thousand ranks needs no thread per peer.

    Attributes:
        error: Exception that has ended a thread, or None.
    """

    def __init__(self) -> None:
        self.error: BaseException | None = None
        self._lock = threading.Condition()
        self._calls: dict[Hashable, deque[Callable[[], None]]] = {}
        self._keys: SimpleQueue[Hashable] = SimpleQueue()
        self._num_threads, self._max_threads = 0, _MAX_THREADS
        self._last_progress_s = time.monotonic()

    def run(self, key: Hashable, call: Callable[[], None]) -> None:
        """Run a call after the earlier ones with the same key. Does not wait."""
        with self._lock:
            calls = self._calls.setdefault(key, deque())
            calls.append(call)
            if len(calls) > 1:
                return
            if len(self._calls) == 1:
                self._last_progress_s = time.monotonic()
            self._keys.put(key)
            self._add_threads()

    def add_threads_if_stuck(self) -> None:
        """Start more threads if calls are queued and none has finished for `_STUCK_S`."""
        if self._keys.empty() or time.monotonic() - self._last_progress_s < _STUCK_S:
            return
        with self._lock:
            self._last_progress_s = time.monotonic()
            self._max_threads += _MAX_THREADS
            self._add_threads()

    def finish(self) -> None:
        """Wait until all calls are done, and end the threads."""
        with self._lock:
            self._lock.wait_for(lambda: not self._calls or self.error is not None)
            for _ in range(self._num_threads):
                self._keys.put(None)

    def _add_threads(self) -> None:
        for _ in range(self._num_threads, min(len(self._calls), self._max_threads)):
            self._num_threads += 1
            threading.Thread(target=self._work, name=f"galampi-network-{self._num_threads}", daemon=True).start()

    def _work(self) -> None:
        try:
            while (key := self._keys.get()) is not None:
                # The call stays queued until it is done, so that no other thread starts the key's next call.
                self._calls[key][0]()
                with self._lock:
                    self._last_progress_s = time.monotonic()
                    self._calls[key].popleft()
                    if self._calls[key]:
                        self._keys.put(key)
                    else:
                        del self._calls[key]
                        self._lock.notify_all()
        except BaseException as error:
            with self._lock:
                self.error = error
                self._lock.notify_all()
