"""One worker process: the rank's handle (`Worker`) and the worker's main loop (`_serve`).

A worker holds one object, such as a `SerialSimulators`. The rank sends `(method, arguments)`; the worker calls that
method. If there is a result or an exception, it sends that back, with the new entries of its `Findings.late` and
the data files that it has read.
"""

import faulthandler
import logging
import multiprocessing
import os
import pickle
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection, wait
from types import ModuleType
from typing import Any, NamedTuple

from galampi.environments.controller import Findings
from galampi.environments.make_env import load_definitions
from galampi.environments.seeding import call_torch, seed_global_generators
from galampi.environments.simulators import Simulators
from galampi.environments.watchdog import CLOSE, Failure
from galampi.environments.workers.end_solvers import (
    EXIT_TIMEOUT_S,
    KILL_TIMEOUT_S,
    end_programs,
    find_programs,
    start_guard,
)
from galampi.environments.workers.working_folder import WorkingFolder
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.runtime.data_files import note_reads, watch_reads
from galampi.runtime.launcher import forget_launcher
from galampi.runtime.solver_launch import LaunchAttempt, keep_solvers_on_own_cores
from galampi.runtime.stop_signals import is_stop_pending, leave_stop_signals_to_rank

log = logging.getLogger(__name__)

CONTEXT = multiprocessing.get_context("forkserver")
"""Workers come from a fork server, because a process that has started MPI must not be forked."""
_STACK_SIGNAL = signal.SIGVTALRM
"""Signal that makes a worker write its stack and end without a core dump; simulators hardly ever use this signal."""
_CLOSE_TIMEOUT_S, _CLOSE_TIMEOUT_AFTER_SIGNAL_S = 120.0, 20.0
"""Time for a simulator's `close`, which may write results or return a licence."""


class Assignment(NamedTuple):
    """The simulators of one worker. `first_number` and `first_seed` belong to index 0 of the rank."""

    create: Callable[[Assignment], Any]  # Creates the worker's object. `Simulators` are closed at the end.
    definitions: bytes  # See `dump_definitions`.
    environment: EnvironmentSettings
    indices: list[int]
    first_number: int
    first_seed: int
    activities: Any


class Channel:
    """Sends pickled messages over a socket, three times as fast as a `multiprocessing.Connection`."""

    def __init__(self, end: socket.socket) -> None:
        end.setblocking(True)  # A simulator may have set a default timeout.
        end.set_inheritable(False)  # A solver that holds the socket would hide the end of its worker.
        self._socket, self._reader = end, open(end.fileno(), "rb", closefd=False)  # noqa: SIM115

    def send(self, message: Any) -> None:
        """Send a message."""
        self._socket.sendall(pickle.dumps(message, pickle.HIGHEST_PROTOCOL))

    def receive(self) -> Any:
        """Wait for the next message."""
        return pickle.load(self._reader)

    def shut_down(self) -> None:
        """Let `receive` raise EOFError at both ends."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close both directions."""
        self.shut_down()
        self._socket.close()


class Worker:
    """A worker process.

    Attributes:
        assignment: Settings and indices of its simulators.
        folder: Working folder, if the job has a template.
        has_failed: Whether the worker was closed because of a failure; its working folder then stays.
    """

    def __init__(self, assignment: Assignment) -> None:
        self.assignment, self.has_failed, self._is_closed = assignment, False, False
        environment, self._number = assignment.environment, assignment.first_number + assignment.indices[0]
        self.folder = folder = WorkingFolder(environment, self._number) if environment.template_folder else None
        self._failure: Failure | None = None
        self._killing = threading.Lock()
        own_end, other_end = socket.socketpair()
        self._channel = Channel(own_end)
        self._stack, stack_end = CONTEXT.Pipe(duplex=False)
        # A daemon could not start processes of its own, as some simulators do.
        arguments = other_end, stack_end, assignment, folder, dict(os.environ), dict(Findings.late)
        self._process = CONTEXT.Process(target=_serve, args=arguments, daemon=False)
        with other_end, stack_end, _hidden_main_module():
            self._process.start()
        assert self._process.pid is not None
        self._pid = self._process.pid
        self._guard = start_guard(self._pid, folder.path if folder else None) if environment.has_own_process else None
        threading.Thread(target=self._notice_end, name="galampi-worker", daemon=True).start()

    def _notice_end(self) -> None:
        """End a `receive` when the worker ends: a child that it has forked would keep the socket open."""
        wait([self._process.sentinel])
        self._channel.shut_down()

    def send(self, method: str, *arguments: Any) -> None:
        """Ask the worker to call a method of its object."""
        with suppress(OSError):  # The worker has ended; `receive` reports it.
            self._channel.send((method, arguments))

    def receive(self) -> Any:
        """Return the next message, or a Failure if the worker has ended. Raise UserError if the worker sent one."""
        try:
            message, late_findings, data_files = self._channel.receive()
        except EOFError, OSError, pickle.UnpicklingError:
            with self._killing:
                failure = self._failure or self._describe_end()
            return failure._replace(error=self.fail(failure.error))
        Findings.late.extend(late_findings)
        if data_files:  # The template counts in place of its copy.
            note_reads(path for path in data_files if not (self.folder and self.folder.holds(path)))
        if isinstance(message, UserError):
            raise UserError(self.fail(str(message))) from message
        if isinstance(message, BaseException):
            raise message
        return message

    def _describe_end(self) -> Failure:
        self._process.join(EXIT_TIMEOUT_S)
        environment, indices = self.assignment.environment, self.assignment.indices
        which = f"simulator {self._number}" + f" and the next {len(indices) - 1}" * (len(indices) > 1)
        line = f"{environment.id}, {which}: its process has ended with code {self._process.exitcode}"
        return Failure(indices[0], self.assignment.activities[indices[0]].episode, line, line)

    def fail(self, error: str) -> str:
        """Close the worker but keep its working folder, and return the text of the error with the end of the log."""
        self.has_failed = True
        Worker.close_all([self])
        return f"{error}; {self.folder.quote_log()}" if self.folder else error

    def kill(self, failure: Failure) -> None:
        """Kill the worker and its programs; `receive` then returns the failure with the worker's stack. Thread-safe."""
        with self._killing:
            if self._failure is not None or self._is_closed:
                return
            programs = find_programs([self._pid])
            with suppress(OSError):
                os.kill(self._pid, _STACK_SIGNAL)
            wait([self._process.sentinel], KILL_TIMEOUT_S)
            self._process.kill()
            end_programs(programs)
            stack = os.read(self._stack.fileno(), 1 << 16).decode(errors="replace") if self._stack.poll() else ""
            self._failure = failure._replace(traceback=stack or failure.error)
            # A process that hangs in the kernel survives, and keeps its end of the socket open.
            self._channel.shut_down()

    @staticmethod
    def close_all(workers: Sequence[Worker]) -> None:
        """Ask workers to exit, kill those that do not, and end all their programs."""
        by_pid = {worker._pid: worker for worker in workers if not worker._is_closed}
        programs = find_programs(by_pid)
        for worker in by_pid.values():
            with worker._killing:
                worker._is_closed = True
            worker._channel.close()
            worker._stack.close()
        Worker._wait_for_exits(list(by_pid.values()))
        for worker in by_pid.values():
            worker._process.kill()
        end_programs(programs | find_programs(by_pid))
        for worker in by_pid.values():
            worker._process.join(KILL_TIMEOUT_S)
            if worker.folder and not worker.has_failed:
                worker.folder.remove()
            if worker._guard:
                with worker._guard:
                    worker._guard.kill()

    @staticmethod
    def _wait_for_exits(workers: Sequence[Worker]) -> None:
        """Wait until no worker has exited for `EXIT_TIMEOUT_S`; longer while a simulator is in its `close`."""
        waited_s = 0.0
        while running := {each._process.sentinel: each.assignment for each in workers if each._process.is_alive()}:
            if wait(list(running), EXIT_TIMEOUT_S):
                continue
            if not any(each.activities[i].call == CLOSE for each in running.values() for i in each.indices):
                return
            waited_s, environment = waited_s + EXIT_TIMEOUT_S, workers[0].assignment.environment
            limit_s = max(_CLOSE_TIMEOUT_S, environment.step_timeout_s)
            if waited_s >= (_CLOSE_TIMEOUT_AFTER_SIGNAL_S if is_stop_pending() else limit_s):
                log.warning("%s: close() has not returned after %g s; its process is killed", environment.id, waited_s)
                return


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


def _serve(
    end: socket.socket,
    stack: Connection,
    assignment: Assignment,
    folder: WorkingFolder | None,
    variables: dict[str, str],
    late_findings: dict[str, int],
) -> None:
    """Create the worker's object, and call its methods until the other end is closed."""
    os.setsid()
    leave_stop_signals_to_rank()
    multiprocessing.set_start_method(None, force=True)  # The simulator's own processes start as in any program.
    # A solver's launcher would read the standard input of the job.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.environ.update(variables)  # Those of the fork server date from its start.
    forget_launcher()
    if assignment.environment.has_own_process:
        keep_solvers_on_own_cores()
    faulthandler.register(_STACK_SIGNAL, stack.fileno(), all_threads=False, chain=True)
    threading.Thread(target=_exit_if_rank_dies, args=(None, EXIT_TIMEOUT_S), daemon=True).start()
    call_torch("set_num_threads", 1)
    seed_global_generators(assignment.first_seed + assignment.indices[0])
    channel, Findings.inherited = Channel(end), late_findings
    with suppress(EOFError, ConnectionError), watch_reads() as data_files, ExitStack() as closers:
        try:
            if folder:
                folder.enter()
            load_definitions(assignment.definitions)
            if isinstance(served := assignment.create(assignment), Simulators):
                closers.callback(served.close)
            while True:
                method, arguments = channel.receive()
                if (answer := getattr(served, method)(*arguments)) is not None:
                    channel.send((answer, Findings.late, [*data_files]))
                    Findings.late.clear()
                    data_files.clear()
        except (UserError, LaunchAttempt) as error:
            channel.send((error, [], []))
        except Exception:  # If the other end is closed, this message fails too.
            channel.send((RuntimeError(f"in a simulator worker:\n{traceback.format_exc()}"), [], []))
    _exit_if_rank_dies(0, 0)


def _exit_if_rank_dies(timeout_s: float | None, delay_s: float) -> None:
    """If the rank dies within the timeout, end this worker and its programs after a delay; mpirun would not."""
    rank = multiprocessing.parent_process()
    assert rank is not None
    if wait([rank.sentinel], timeout_s):
        time.sleep(delay_s)
        end_programs(find_programs([os.getpid()]))
        os.killpg(0, signal.SIGKILL)
