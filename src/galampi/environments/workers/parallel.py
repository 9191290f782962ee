"""Simulators in several worker processes. A worker whose simulator exceeds the time limit is replaced."""

import sys
from collections.abc import Sequence
from functools import partial
from multiprocessing.util import Finalize
from types import ModuleType
from typing import Any

import numpy as np

from galampi.environments.backends.serial import RESTART_ADVICE, Results, SingleSimulators
from galampi.environments.backends.single_env import FAILED_RESULT, describe_simulator
from galampi.environments.make_env import dump_definitions
from galampi.environments.seeding import seed_after_failure
from galampi.environments.simulators import Spaces, Step, check_same_spaces
from galampi.environments.watchdog import IDLE, Failure, SharedActivity, Watchdog
from galampi.environments.workers.process import CONTEXT, Assignment, Worker, close_workers, pack, unpack
from galampi.environments.workers.timing import Timing
from galampi.errors import UserError
from galampi.job import EnvironmentSettings


class ParallelSimulators(SingleSimulators):
    """Simulators in worker processes."""

    watchdog: Watchdog

    def __init__(
        self,
        environment: EnvironmentSettings,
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
        # Workers share the modules of the fork server; otherwise each would import torch for itself.
        CONTEXT.set_forkserver_preload(
            [f"{__package__}.fork_server", __name__, *(["torch"] * _uses_torch(environment))]
        )
        groups = np.array_split(np.arange(environment.num_envs), num_processes)
        self._rows = [slice(indices[0], indices[-1] + 1) for indices in groups]
        activities: Any = CONTEXT.RawArray(SharedActivity, environment.num_envs)
        self._activities = activities
        self._job_env_steps = 0
        self._cut: list[int] = []  # Simulators whose worker has failed in this step.
        self._workers: list[Worker] = []
        # Must run before the interpreter joins its child processes.
        self._close = Finalize(self, close_workers, (self._workers,), exitpriority=10)
        self.watchdog = Watchdog(
            self._activities,
            partial(describe_simulator, environment, first_number),
            environment.step_timeout_s,
            RESTART_ADVICE,
            partial(_kill_worker, self._workers),
        )
        try:
            for indices in groups:
                arguments = indices.tolist(), first_number, first_seed, self._activities
                self._workers.append(Worker(Assignment(definitions, environment, *arguments)))
            spaces: list[Spaces] = [worker.receive() for worker in self._workers]
            for indices, others in zip(groups, spaces, strict=True):
                check_same_spaces(environment, first_number + int(indices[0]), others, spaces[0])
        except OSError as error:
            self.close()
            raise UserError(f"environment.num_workers: {num_processes} workers cannot start: {error}") from None
        except UserError:
            self.close()
            raise
        super().__init__(
            environment,
            spaces[0],
            range(environment.num_envs),
            first_number,
            self._activities,
            life_ends_return=life_ends_return,
        )
        self.description["num_processes"] = num_processes

    def measure(self) -> Timing:
        """Time the only simulator in its worker; it counts as I/O-bound if it exceeds the time limit."""
        (worker,) = self._workers
        worker.send("measure")
        timing = worker.receive()
        return timing if isinstance(timing, Timing) else Timing(is_slow=True, is_io_bound=True)

    def start_each(self) -> Results:
        """Start an episode in every simulator, with its seed; raise UserError if that exceeds the time limit."""
        self._send("start_each")
        answers = [worker.receive() for worker in self._workers]
        for answer in answers:
            if isinstance(answer, Failure):
                raise UserError(answer.error)
        return self._join(answers)

    def step_each(self, actions: Sequence[Any], has_ended: Sequence[bool]) -> Results:
        """Step each simulator with its converted action, or reset it where `has_ended`."""
        failures: dict[int, Failure] = {}
        for k, (worker, rows) in enumerate(zip(self._workers, self._rows, strict=True)):
            if not worker.has_hung:
                worker.send("step_each", pack(actions[rows]), has_ended[rows])
            elif (failure := self._replace_worker(k)) is not None:
                failures[k] = failure
        return self._join([failures.get(k) or worker.receive() for k, worker in enumerate(self._workers)])

    def _advance(self, actions: np.ndarray) -> Step:
        return super()._advance(actions)._replace(cut=self._cut)

    def set_job_env_steps(self, env_steps: int) -> None:
        """Give the env steps of the job to environments that use them, at their next reset."""
        self._job_env_steps = env_steps
        self._send("set_job_env_steps", env_steps)

    def deactivate(self, index: int) -> None:
        """Stop stepping a simulator; later steps repeat its last observation."""
        self._send("deactivate", index)

    def close(self) -> None:
        """End the processes, and the programs that their simulators have started."""
        self.watchdog.stop()
        self._close()

    def _send(self, method: str, *arguments: int) -> None:
        for worker in self._workers:
            worker.send(method, *arguments)

    def _replace_worker(self, k: int) -> Failure | None:
        """Start worker k again with new seeds, and ask it to reset; return a failure if it cannot be created."""
        old = self._workers[k].assignment
        index = old.indices[0]
        # Halve the seed, so that adding a simulator's index cannot exceed the largest seed.
        worker = Worker(old._replace(first_seed=seed_after_failure(old.first_seed + index, 1) >> 1))
        self._workers[k].disconnect()
        self._workers[k] = worker
        try:
            worker.receive()
        except UserError as error:
            close_workers([worker])
            worker.has_hung = True
            return Failure(index, self._activities[index].episode, str(error), str(error))
        worker.send("set_job_env_steps", self._job_env_steps)
        worker.send("start_each")
        return None

    def _join(self, answers: Sequence[Any]) -> Results:
        """Join the results of all workers. A worker that answers with a failure has all its episodes truncated."""
        joined, self._cut = Results([], [], []), []
        for worker, answer in zip(self._workers, answers, strict=True):
            if isinstance(answer, Failure):
                indices = worker.assignment.indices
                for index in indices:
                    self._activities[index].call = IDLE
                self._cut += indices
                joined.results.extend([FAILED_RESULT] * len(indices))
                joined.failures.append(answer)
                joined.lives.extend([0] * len(indices) if self._settings.is_atari else [])
            else:
                results, failures, lives = answer
                joined.results.extend([(unpack(result[0]), *result[1:]) for result in results])
                joined.failures.extend(failures)
                joined.lives.extend(lives)
        return joined


def _kill_worker(workers: list[Worker], failure: Failure) -> None:
    next(worker for worker in workers if failure.simulator in worker.assignment.indices).kill(failure)


def _uses_torch(environment: EnvironmentSettings) -> bool:
    """Return whether a module that defines the environment or a wrapper has imported a module of torch."""
    references = [environment.id, *(entry.wrapper for entry in environment.wrappers_and_kwargs)]
    # A script or notebook imports torch for other purposes too.
    names = {reference.rpartition(":")[0] for reference in references} - {"__main__"}
    values = (value for name in names & sys.modules.keys() for value in vars(sys.modules[name]).values())
    return any(isinstance(value, ModuleType) and value.__name__.partition(".")[0] == "torch" for value in values)
