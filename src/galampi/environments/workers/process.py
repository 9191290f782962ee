"""One worker process: the rank's handle (`Worker`) and the worker's main loop (`_serve`).

The rank sends `(method, arguments)` to a worker, which calls the method of its `SerialSimulators` and sends the result
back, if there is one, or an exception. The rank checks and encodes the results, because that costs little more for many
simulators than for one, and many workers may share a core.

Each worker starts a new POSIX session, so that the programs which its simulators start can be found and ended.
"""

import faulthandler
import multiprocessing
import numbers
import os
import pickle
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import psutil

from galampi.environments.backends.serial import Results, SerialSimulators
from galampi.environments.backends.single_env import NO_OBSERVATION, Result
from galampi.environments.checks import as_float, read_info_numbers
from galampi.environments.make_env import load_definitions
from galampi.environments.seeding import seed_global_generators
from galampi.environments.spaces.action_masks import MASK_KEY
from galampi.environments.spaces.observation_encoding import shorten_value
from galampi.environments.watchdog import Failure
from galampi.environments.workers.lazy_torch import call_torch
from galampi.environments.workers.timing import measure
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.runtime.launcher import forget_launcher
from galampi.runtime.signals import leave_stop_signals_to_rank

CONTEXT = multiprocessing.get_context("forkserver")
"""Workers come from a fork server, because a process that has started MPI must not be forked."""
_EXIT_TIMEOUT_S = 5.0
_KILL_TIMEOUT_S = 1.0
_PLAIN_TYPES = frozenset({bool, int, float, str, type(None), type(NO_OBSERVATION)})
_STACK_SIGNAL = signal.SIGVTALRM
"""Signal that makes a worker write its stack and end without a core dump; simulators hardly ever use this signal."""


class Assignment(NamedTuple):
    """Pickled definitions of the environment, and the arguments of a worker's `SerialSimulators`."""

    definitions: bytes
    environment: EnvironmentSettings
    indices: list[int]
    first_number: int
    first_seed: int
    activities: Any


class _Channel:
    """Sends pickled messages over a socket, three times as fast as a `multiprocessing.Connection`."""

    def __init__(self, end: socket.socket) -> None:
        end.setblocking(True)  # A simulator may have set a default timeout.
        self._socket, self._reader = end, open(end.fileno(), "rb", closefd=False)  # noqa: SIM115

    def send(self, message: Any) -> None:
        self._socket.sendall(pickle.dumps(message, pickle.HIGHEST_PROTOCOL))

    def receive(self) -> Any:
        return pickle.load(self._reader)

    def shut_down(self) -> None:
        """Let `receive` raise EOFError at both ends."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.shut_down()
        self._socket.close()


class Worker:
    """A worker process. Its first message holds the spaces of its simulators.

    Attributes:
        assignment: Settings and indices of its simulators.
        process: The process.
        has_hung: Whether `receive` has reported that the process was killed.
    """

    def __init__(self, assignment: Assignment) -> None:
        self.assignment, self.has_hung = assignment, False
        self._failure: Failure | None = None
        self._killing = threading.Lock()
        own_end, other_end = socket.socketpair()
        self._channel = _Channel(own_end)
        self._stack, stack_end = CONTEXT.Pipe(duplex=False)
        # A daemon could not start processes of its own, as some simulators do.
        self.process: BaseProcess = CONTEXT.Process(
            target=_serve, args=(other_end, stack_end, assignment), daemon=False
        )
        with other_end, stack_end, _hidden_main_module():
            self.process.start()

    def send(self, method: str, *arguments: Any) -> None:
        """Ask the worker to call a method of its simulators."""
        with suppress(OSError):  # The worker has ended; `receive` reports it.
            self._channel.send((method, arguments))

    def receive(self) -> Any:
        """Return the next message, or the Failure for which the worker was killed.

        Raise UserError if the worker sent one, or has ended by itself.
        """
        try:
            message = self._channel.receive()
        except (EOFError, OSError, pickle.UnpicklingError):
            with self._killing:
                if self._failure is not None:
                    self.has_hung = True
                    return self._failure
            self.process.join(_EXIT_TIMEOUT_S)
            indices = self.assignment.indices
            raise UserError(
                f"{self.assignment.environment.id}: the process of simulators {indices[0]} to {indices[-1]} of this "
                f"rank has ended with code {self.process.exitcode}"
            ) from None
        if isinstance(message, Exception):
            raise message
        return message

    def kill(self, failure: Failure) -> None:
        """Kill the worker and its children; `receive` then returns the failure with the worker's stack. Thread-safe."""
        with self._killing:
            if self._failure is not None:
                return
            assert self.process.pid is not None
            tree = _find_process_tree(self.process.pid)
            with suppress(OSError):
                os.kill(self.process.pid, _STACK_SIGNAL)
            wait([self.process.sentinel], _KILL_TIMEOUT_S)
            _kill_process_tree(self.process.pid, tree)
            # Wait until their ports and files are free for the replacement.
            _wait_until(lambda: not any(map(_is_running, tree)), _KILL_TIMEOUT_S)
            stack = os.read(self._stack.fileno(), 1 << 16).decode(errors="replace") if self._stack.poll() else ""
            self._failure = failure._replace(traceback=stack or failure.error)
            # A process that hangs in the kernel survives, and keeps its end of the socket open.
            self._channel.shut_down()

    def disconnect(self) -> None:
        """Let the worker close its simulators and end."""
        self._channel.close()
        self._stack.close()


@contextmanager
def _hidden_main_module() -> Iterator[None]:
    """Replace `__main__` by an empty module while a worker starts.

    multiprocessing runs the parent's main script again in each new process, and has no option to turn that off. A
    script without an `if __name__ == "__main__"` guard would then start training in every worker.
    """
    main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def close_workers(workers: Sequence[Worker]) -> None:
    """Ask workers to exit. Once none has exited for `_EXIT_TIMEOUT_S`, kill the rest and all their children."""
    trees = {worker.process.pid: _find_process_tree(worker.process.pid) for worker in workers if worker.process.pid}
    for worker in workers:
        worker.disconnect()
    running: set[Any] = {worker.process.sentinel for worker in workers}
    while running and (ended := wait(running, _EXIT_TIMEOUT_S)):
        running.difference_update(ended)
    for pid, tree in trees.items():
        _kill_process_tree(pid, tree)
    for worker in workers:
        worker.process.join(_KILL_TIMEOUT_S)


def _find_process_tree(pid: int) -> list[psutil.Process]:
    """Return the descendants of a process, and the process."""
    try:
        process = psutil.Process(pid)
        return [*process.children(recursive=True), process]
    except psutil.Error:
        return []


def _kill_process_tree(pid: int, tree: Sequence[psutil.Process]) -> None:
    """Kill a worker's descendants and its process group.

    Both are needed: a child may have changed its group, and an orphan is no longer a descendant.
    """
    for process in tree:
        if process.pid != os.getpid():
            with suppress(psutil.Error):
                process.kill()
    with suppress(OSError):
        os.killpg(pid, signal.SIGKILL)


def _is_running(process: psutil.Process) -> bool:
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False


def _wait_until(condition: Callable[[], bool], timeout_s: float) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline_s:
        time.sleep(0.01)


def _serve(end: socket.socket, stack: Connection, assignment: Assignment) -> None:
    """Create a `SerialSimulators` and call its methods until the other end is closed."""
    os.setsid()
    leave_stop_signals_to_rank()
    forget_launcher()
    faulthandler.register(_STACK_SIGNAL, stack.fileno(), all_threads=False, chain=True)
    threading.Thread(target=_exit_if_rank_dies, args=(None, _EXIT_TIMEOUT_S), daemon=True).start()
    definitions, environment, indices, first_number, first_seed, activities = assignment
    call_torch("set_num_threads", 1)
    seed_global_generators(first_seed + indices[0])
    simulators, channel = None, _Channel(end)
    try:
        load_definitions(definitions)
        simulators = SerialSimulators(environment, indices, first_number, first_seed, activities=activities)
        channel.send((simulators.single_observation_space, simulators.single_action_space))
        while True:
            method, arguments = channel.receive()
            if (answer := _answer(simulators, method, arguments)) is not None:
                channel.send(answer)
    except (EOFError, ConnectionError):
        if simulators is not None:
            simulators.close()
        _exit_if_rank_dies(0, 0)
    except UserError as error:
        channel.send(error)
    except Exception:
        channel.send(RuntimeError(f"in a simulator worker:\n{traceback.format_exc()}"))


def _answer(simulators: SerialSimulators, method: str, arguments: tuple[Any, ...]) -> Any:
    """Call a method for the rank; `Results` become a plain tuple."""
    if method == "measure":
        return measure(simulators)
    if method == "step_each":
        arguments = unpack(arguments[0]), arguments[1]
    answer = getattr(simulators, method)(*arguments)
    return (list(map(_to_plain_result, answer.results)), *answer[1:]) if isinstance(answer, Results) else answer


def pack(value: Any) -> tuple[Any, ...]:
    """Prepare a value for a message; an array of numbers becomes built-in types, which pickle much faster."""
    if type(value) is np.ndarray and value.dtype.kind in "biuf":
        return value.shape, value.dtype.str, bytearray(value.tobytes())
    return (value,)


def unpack(packed: tuple[Any, ...]) -> Any:
    """Return the value that `pack` has prepared."""
    return packed[0] if len(packed) == 1 else np.ndarray(*packed)


def _to_plain_result(result: Result) -> Result:
    """Convert a result to picklable types. Pack the observation, and keep only the info entries that the rank reads."""
    observation, reward, terminated, truncated = map(_to_plain, result[:4])
    info: dict[str, Any] = {} if terminated is False and truncated is False else read_info_numbers(result[4])
    if MASK_KEY in result[4]:
        info[MASK_KEY] = _to_plain(result[4][MASK_KEY])
    return pack(observation), reward, terminated, truncated, info


def _to_plain(value: Any) -> Any:
    """Return a value as built-in types and arrays of numbers; as text if that is impossible."""
    if type(value) in _PLAIN_TYPES or (type(value) is np.ndarray and not value.dtype.hasobject):
        return value
    if isinstance(value, np.bool_ | np.float64):
        return value.item()
    if isinstance(value, Mapping):
        return {key: _to_plain(part) for key, part in value.items()}
    if isinstance(value, tuple | list):
        return (tuple if isinstance(value, tuple) else list)(map(_to_plain, value))
    if isinstance(value, np.ndarray) and value.dtype.hasobject:
        return _to_plain(value.tolist())
    if isinstance(value, numbers.Real) and not isinstance(value, np.generic):
        return int(value) if isinstance(value, int) else as_float(value)
    with suppress(Exception):  # A user's package may raise anything.
        if not (array := np.asarray(value)).dtype.hasobject:
            return array[()]
    return shorten_value(value)


def _exit_if_rank_dies(timeout_s: float | None, delay_s: float) -> None:
    """If the rank dies within the timeout, kill this worker and its children after a delay; mpirun would not."""
    rank = multiprocessing.parent_process()
    assert rank is not None
    if wait([rank.sentinel], timeout_s):
        time.sleep(delay_s)
        _kill_process_tree(os.getpid(), _find_process_tree(os.getpid()))
