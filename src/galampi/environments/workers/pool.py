"""The workers of a rank: starts them, watches them, and replaces those that fail."""

import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from multiprocessing.util import Finalize
from types import ModuleType
from typing import Any, cast

import numpy as np

from galampi.environments.backends.single_env import describe_simulator
from galampi.environments.make_env import dump_definitions, environment_modules
from galampi.environments.seeding import seed_after_failure
from galampi.environments.simulators import Spaces, check_same_spaces
from galampi.environments.watchdog import IDLE, Activity, Failure, Watchdog
from galampi.environments.workers.process import CONTEXT, Assignment, Worker
from galampi.environments.workers.working_folder import WorkingFolder
from galampi.errors import UserError
from galampi.job import EnvironmentSettings


class WorkerPool:
    """Workers that share the simulators of a rank.

    Attributes:
        rows: Indices of the simulators of each worker.
        activities: Activity of each simulator, in shared memory.
        watchdog: Kills a worker whose simulator exceeds the time limit.
    """

    def __init__(
        self,
        create: Callable[[Assignment], Any],
        environment: EnvironmentSettings,
        first_number: int,
        first_seed: int,
        num_workers: int,
    ) -> None:
        """Start workers that each hold the result of `create`; raise UserError if that fails."""
        definitions = dump_definitions(environment)
        # Workers share the modules of the fork server; otherwise each would import torch for itself.
        torch = ["torch"] * uses_package(environment, "torch")
        CONTEXT.set_forkserver_preload([f"{__package__}.fork_server", __name__, *torch])
        groups = [group.tolist() for group in np.array_split(np.arange(environment.num_envs), num_workers)]
        self.rows = [slice(indices[0], indices[-1] + 1) for indices in groups]
        self.activities = cast("Any", CONTEXT.RawArray(Activity, environment.num_envs))
        self._environment, self._first_number = environment, first_number
        self._setup: dict[str, Any] = {}
        self._inactive: set[int] = set()
        self._failed_folders: list[list[WorkingFolder]] = [[] for _ in groups]
        self._workers = workers = list[Worker]()
        # Must run before the interpreter joins its child processes.
        self._close = Finalize(self, Worker.close_all, (workers,), exitpriority=10)
        describe, timeout_s = partial(describe_simulator, environment, first_number), environment.step_timeout_s
        self.watchdog = Watchdog(
            self.activities, describe, timeout_s, lambda failure: _find_worker(workers, failure.simulator).kill(failure)
        )
        try:
            for indices in groups:
                arguments = indices, first_number, first_seed, self.activities
                workers.append(Worker(Assignment(create, definitions, environment, *arguments)))
        except OSError as error:
            self.close()
            raise UserError(f"environment.num_workers: {num_workers} workers cannot start: {error}") from None

    def worker_of(self, index: int) -> Worker:
        """Return the worker of a simulator."""
        return _find_worker(self._workers, index)

    def call(self, method: str, *arguments: Any) -> list[Any]:
        """Call a method in all workers, and return the answers. If one fails, close all, and raise UserError."""
        for worker in self._workers:
            worker.send(method, *arguments)
        answers = []
        try:
            for worker in self._workers:
                if isinstance(answer := worker.receive(), Failure):
                    raise UserError(answer.error)
                answers.append(answer)
        except UserError:
            self.close()
            raise
        return answers

    def spaces(self) -> Spaces:
        """Return the spaces of the simulators; raise UserError if one cannot be created, or they differ."""
        spaces: list[Spaces] = self.call("spaces")
        for rows, others in zip(self.rows, spaces, strict=True):
            check_same_spaces(self._environment, self._first_number + rows.start, others, spaces[0], self._first_number)
        return spaces[0]

    def configure(self, method: str, argument: Any) -> None:
        """Call a method without a result in all workers, and later in their replacements."""
        self._setup[method] = argument
        for worker in self._workers:
            worker.send(method, argument)

    def deactivate(self, index: int, index_in_worker: int) -> None:
        """Declare that a simulator's later results are unused."""
        self._inactive.add(index)
        self.worker_of(index).send("deactivate", index_in_worker)

    def start(self) -> list[Any]:
        """Let each worker start its episodes, and return the answers as `step` does."""
        return self.step("start_for_rank", [()] * len(self._workers))

    def step(self, method: str, arguments: Sequence[tuple[Any, ...]]) -> list[Any]:
        """Step each worker with its arguments, and return its answer, which has a list `failures`, or a Failure.

        A worker that has failed is replaced, and starts new episodes instead; an inactive one answers None.
        """
        for worker, own in zip(self._workers, arguments, strict=True):
            worker.send(method, *own)
        return [self._replace(k) if each.has_failed else self._receive(each) for k, each in enumerate(self._workers)]

    def close(self) -> None:
        """End the workers, and the programs that their simulators have started."""
        self.watchdog.stop()
        self._close()

    def _receive(self, worker: Worker) -> Any:
        answer = worker.receive()
        if not worker.has_failed and answer.failures and self._environment.has_own_process:
            # An exception may leave global state and files damaged.
            failure = answer.failures[0]
            answer = failure._replace(simulator=worker.assignment.indices[0], error=worker.fail(failure.error))
        if worker.has_failed:
            for index in worker.assignment.indices:
                self.activities[index].call = IDLE
        return answer

    def _replace(self, k: int) -> Any:
        old, index = self._workers[k].assignment, self.rows[k].start
        if self._inactive.issuperset(old.indices):
            return None
        # The first failure and the latest ones tell the most, and all of them could fill the disk.
        if (folder := self._workers[k].folder) and folder not in (kept := self._failed_folders[k]):
            kept.append(folder)
            if len(kept) > 2:
                kept.pop(1).remove()
        try:
            # Halve the seed, so that adding a simulator's index cannot exceed the largest seed.
            seed = seed_after_failure(old.first_seed + index, 1) >> 1
            self._workers[k] = worker = Worker(old._replace(first_seed=seed))
            for call in (*self._setup.items(), ("start_for_rank",)):
                worker.send(*call)
            return self._receive(worker)
        except UserError as error:
            return Failure(index, self.activities[index].episode, str(error), str(error.__cause__ or error))


def call_in_own_process[T](function: Callable[[EnvironmentSettings], T], environment: EnvironmentSettings) -> T:
    """Call a function that creates an environment: in a worker and its folder if the settings ask for that."""
    if not environment.has_own_process:
        return function(environment)
    one = environment.model_copy(update={"num_envs": 1})
    with closing(WorkerPool(partial(_bind_settings, function), one, 0, 0, 1)) as pool:
        return cast("T", pool.call("__call__")[0])


def _bind_settings[T](function: Callable[[EnvironmentSettings], T], assignment: Assignment) -> Callable[[], T]:
    return partial(function, assignment.environment)


def uses_package(environment: EnvironmentSettings, package: str) -> bool:
    """Return whether a module that defines the environment or a wrapper has imported a module of a package."""
    # A script or notebook imports packages for other purposes too.
    modules = (module for module in environment_modules(environment) if module is not sys.modules["__main__"])
    values = (value for module in modules for value in vars(module).values())
    return any(isinstance(value, ModuleType) and value.__name__.partition(".")[0] == package for value in values)


def _find_worker(workers: Sequence[Worker], index: int) -> Worker:
    return next(worker for worker in workers if index in worker.assignment.indices)
