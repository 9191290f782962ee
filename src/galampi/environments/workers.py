"""Simulators in several worker processes.

The rank sends `(method, arguments)` to a worker, which calls the method of its `SerialSimulators` and sends the result
back, if there is one, or an exception.
"""

import multiprocessing
import os
import signal
import sys
import traceback
from collections.abc import Iterable, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.context import BaseContext
from multiprocessing.process import BaseProcess
from multiprocessing.util import Finalize
from types import ModuleType
from typing import Any
from unittest import mock

import numpy as np
import torch

from galampi.environments.make_env import dump_definitions, load_definitions, seed_global_generators
from galampi.environments.simulator import Spaces
from galampi.environments.vector import SerialSimulators, Simulators, Step, check_same_spaces
from galampi.errors import UserError
from galampi.job import Environment
from galampi.runtime.signals import STOP_SIGNALS, end_if_forked

_EXIT_TIMEOUT_S = 5.0


class ParallelSimulators(Simulators):
    """Simulators in worker processes.

    The workers come from a fork server, because a process that has started MPI must not be forked.
    """

    def __init__(
        self,
        environment: Environment,
        first_number: int,
        first_seed: int,
        num_processes: int,
        *,
        life_ends_return: bool,
    ) -> None:
        """Start the processes.

        Raise UserError as `SerialSimulators` does, or if the environment is defined in this process and cannot be sent.
        """
        definitions = dump_definitions(environment)
        context: BaseContext = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__])
        self._shares = np.array_split(np.arange(environment.num_envs), num_processes)
        self._environment_id = environment.id
        self._workers: list[tuple[BaseProcess, Connection]] = []
        # Must run before the interpreter joins its child processes.
        self._close = Finalize(self, _close_workers, (self._workers,), exitpriority=10)
        for indices in self._shares:
            connection, other_end = context.Pipe()
            # A daemon could not start processes of its own, as some simulators do.
            process: BaseProcess = context.Process(  # type: ignore[attr-defined]
                target=_serve,
                args=(other_end, definitions, environment, indices.tolist(), first_number, first_seed),
                kwargs={"life_ends_return": life_ends_return},
                daemon=False,
            )
            # Otherwise the worker would run the user's script again.
            with mock.patch.dict(sys.modules, {"__main__": ModuleType("__main__")}):
                process.start()
            other_end.close()
            self._workers.append((process, connection))
        spaces: list[Spaces] = self._receive()
        for indices, others in zip(self._shares, spaces, strict=True):
            check_same_spaces(environment, first_number + int(indices[0]), others, spaces[0])
        super().__init__(environment, spaces[0], environment.num_envs)
        self.description["num_processes"] = num_processes
        self.match_parts(self.parts)

    def match_parts(self, parts: str) -> None:
        """Let all workers encode observations in the order of a policy's `parts`."""
        super().match_parts(parts)
        self._send("match_parts", [(self.parts,)] * len(self._shares))

    def _start(self) -> Step:
        return self._call("_start", [()] * len(self._shares))

    def _advance(self, actions: np.ndarray) -> Step:
        return self._call("_advance", ((actions[indices],) for indices in self._shares))

    def _end_episode(self, index: int) -> None:
        self._send("_end_episode", [(index,)] * len(self._shares))

    def set_job_env_steps(self, env_steps: int) -> None:
        """Give the env steps of the job to environments that use them, at their next reset."""
        self._send("set_job_env_steps", [(env_steps,)] * len(self._shares))

    def rest(self, index: int) -> None:
        """Stop stepping a simulator; later steps repeat its last observation."""
        self._send("rest", [(index,)] * len(self._shares))

    def close(self) -> None:
        """End the processes."""
        self._close()

    def _call(self, method: str, arguments: Iterable[tuple[Any, ...]]) -> Step:
        self._send(method, arguments)
        steps: list[Step] = self._receive()
        masks = None
        if any(step.masks is not None for step in steps):
            all_allowed = np.ones((self.num_envs, self.actuation.num_choices), np.bool_)
            parts = zip(steps, self._shares, strict=True)
            masks = np.concatenate([all_allowed[own] if step.masks is None else step.masks for step, own in parts])
        observations, rewards, terminated, truncated, life_lost = (
            np.concatenate(arrays) for arrays in zip(*(step[:5] for step in steps), strict=True)
        )
        numbers = {index: own for step in steps for index, own in step.numbers.items()}
        failures = [failure for step in steps for failure in step.failures]
        return Step(observations, rewards, terminated, truncated, life_lost, masks, numbers, failures)

    def _send(self, method: str, arguments: Iterable[tuple[Any, ...]]) -> None:
        for (_, connection), own in zip(self._workers, arguments, strict=True):
            with suppress(OSError):  # The worker has ended; `_receive` reports it.
                connection.send((method, own))

    def _receive(self) -> list[Any]:
        """Return one message of each worker; raise UserError if a worker sent one, or has ended."""
        messages = []
        for (process, connection), indices in zip(self._workers, self._shares, strict=True):
            try:
                message = connection.recv()
            except (EOFError, OSError):
                process.join(_EXIT_TIMEOUT_S)
                raise UserError(
                    f"{self._environment_id}: the process of simulators {indices[0]} to {indices[-1]} of this rank has "
                    f"ended with code {process.exitcode}"
                ) from None
            if isinstance(message, Exception):
                raise message
            messages.append(message)
        return messages


def _serve(connection: Connection, definitions: bytes, *arguments: Any, **options: Any) -> None:
    """Create a `SerialSimulators` and call its methods until the other end is closed."""
    _, indices, _, first_seed = arguments
    # Only the rank reacts to stop signals, and this process ends with it. Ignored signals would be inherited by the
    # programs that a simulator starts, which could then not be ended by them.
    own_id = os.getpid()
    for number in STOP_SIGNALS:
        signal.signal(number, lambda number, frame: end_if_forked(number, own_id))
    torch.set_num_threads(1)
    seed_global_generators(first_seed + indices[0])
    simulators = None
    try:
        load_definitions(definitions)
        simulators = SerialSimulators(*arguments, **options)
        connection.send((simulators.single_observation_space, simulators.single_action_space))
        while True:
            method, own = connection.recv()
            result = getattr(simulators, method)(*own)
            if result is not None:
                connection.send(result)
    except (EOFError, ConnectionError):
        if simulators is not None:
            simulators.close()
    except UserError as error:
        connection.send(error)
    except Exception:
        connection.send(RuntimeError(f"in a process of simulators:\n{traceback.format_exc()}"))


def _close_workers(workers: Sequence[tuple[BaseProcess, Connection]]) -> None:
    for _, connection in workers:
        connection.close()
    for process, _ in workers:
        process.join(_EXIT_TIMEOUT_S)
        if process.is_alive():
            process.kill()
            process.join()
