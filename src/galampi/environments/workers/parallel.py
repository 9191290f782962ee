"""Single environments in worker processes.

The rank checks and encodes the results, because that costs little more for many simulators than for one, and many
workers may share a core.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from galampi.environments.backends.serial import Results, SerialSimulators, SingleSimulators
from galampi.environments.backends.single_env import FAILED_RESULT
from galampi.environments.watchdog import Failure
from galampi.environments.workers.choose_number import Timing, measure
from galampi.environments.workers.messages import pack, to_plain_result, unpack
from galampi.environments.workers.pool import PooledSimulators, WorkerPool
from galampi.environments.workers.process import Assignment
from galampi.errors import UserError
from galampi.job import EnvironmentSettings


class ParallelSimulators(PooledSimulators, SingleSimulators):
    """Simulators in worker processes."""

    def __init__(
        self,
        environment: EnvironmentSettings,
        first_number: int,
        first_seed: int,
        num_processes: int,
        *,
        render_mode: str | None = None,
    ) -> None:
        """Start the processes.

        Raise UserError as `SerialSimulators` does, or if the environment is defined in this process and cannot be sent.
        """
        create = partial(_InWorker, render_mode=render_mode)
        self._pool = pool = WorkerPool(create, environment, first_number, first_seed, num_processes)
        self.watchdog, spaces, indices = pool.watchdog, pool.spaces(), range(environment.num_envs)
        super().__init__(environment, spaces, indices, first_number, pool.activities)
        self.description = pool.call("describe")[0] | {"num_processes": num_processes}

    def measure(self) -> Timing:
        """Time the only simulator in its worker; it counts as I/O-bound if it exceeds the time limit."""
        worker = self._pool.worker_of(0)
        worker.send("measure")
        timing = worker.receive()
        return timing if isinstance(timing, Timing) else Timing(is_slow=True, is_io_bound=True)

    def start_each(self) -> Results:
        """Start an episode in every simulator, with its seed."""
        return self._join(self._pool.start())

    def step_each(self, actions: Sequence[Any], has_ended: Sequence[bool]) -> Results:
        """Step each simulator with its converted action, or reset it where `has_ended`."""
        arguments = [(pack(actions[rows]), has_ended[rows]) for rows in self._pool.rows]
        return self._join(self._pool.step("step_each", arguments))

    def deactivate(self, index: int) -> None:
        """Stop stepping a simulator; later steps repeat its last observation."""
        self._pool.deactivate(index, index)

    def render(self) -> list[Any]:
        """Return the rendered frame of every simulator."""
        return [frame for frames in self._pool.call("render") for frame in frames]

    def _restart(self, index: int, error: str) -> str:
        if self._settings.has_own_process:
            return self._pool.worker_of(index).fail(error)
        self._pool.worker_of(index).send("discard", index)
        return error

    def _fault(self, index: int, text: str) -> UserError:
        return super()._fault(index, self._pool.worker_of(index).fail(text))

    def _join(self, answers: Sequence[Any]) -> Results:
        """Join the results of all workers. A worker that answers with a failure has all its episodes truncated."""
        joined = Results([], [], [])
        for rows, answer in zip(self._pool.rows, answers, strict=True):
            if answer is None or isinstance(answer, Failure):
                indices = self._indices[rows]
                joined.results.extend([FAILED_RESULT] * len(indices))
                joined.failures.extend([answer] if answer else [])
                joined.lives.extend([0] * len(indices) if self._settings.is_atari else [])
            else:
                joined.results.extend([(unpack(result[0]), *result[1:]) for result in answer.results])
                joined.failures.extend(answer.failures)
                joined.lives.extend(answer.lives)
        return joined


class _InWorker:
    """The simulators of one worker, with arguments and results in the form of messages."""

    def __init__(self, assignment: Assignment, render_mode: str | None) -> None:
        arguments = assignment.environment, assignment.indices, assignment.first_number, assignment.first_seed
        self._simulators = SerialSimulators(*arguments, render_mode=render_mode, activities=assignment.activities)

    def __getattr__(self, method: str) -> Any:
        return getattr(self._simulators, method)

    def measure(self) -> Timing:
        return measure(self._simulators)

    def start_each(self) -> Results:
        return self._to_plain(self._simulators.start_each())

    def step_each(self, actions: tuple[Any, ...], has_ended: Sequence[bool]) -> Results:
        return self._to_plain(self._simulators.step_each(unpack(actions), has_ended))

    def _to_plain(self, answer: Results) -> Results:
        keeps = bool(self._simulators.info_keys), self._simulators.reports_raw
        return Results([to_plain_result(each, *keeps) for each in answer.results], answer.failures, answer.lives)
