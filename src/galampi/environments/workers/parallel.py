"""Simulators in worker processes: single environments, or games and vector environments that each get a process."""

import numbers
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np

from galampi.environments.api_checks import as_float, read_info_numbers
from galampi.environments.backends.single_env import (
    FAILED_RESULT,
    NO_OBSERVATION,
    Result,
    Results,
    SerialSimulators,
    SingleSimulators,
)
from galampi.environments.backends.vector_env import BatchedSimulators
from galampi.environments.simulators import Simulators, Step, blank_step, join_steps
from galampi.environments.spaces.action_masks import MASK_KEY
from galampi.environments.spaces.observation_encoding import shorten_value
from galampi.environments.watchdog import Failure
from galampi.environments.workers.choose_num_workers import Timing, measure
from galampi.environments.workers.pool import WorkerPool
from galampi.environments.workers.process import Assignment
from galampi.environments.wrapper_chain import join_statistics
from galampi.errors import UserError
from galampi.job import EnvironmentSettings

_PLAIN_TYPES = frozenset({bool, int, float, str, type(None), type(NO_OBSERVATION)})


class PooledSimulators(Simulators):
    """Base of simulators that run in a `WorkerPool`; passes settings on to the workers."""

    _pool: WorkerPool

    def _pass_on(self, method: str, argument: Any) -> None:
        self._pool.configure(method, argument)

    def read_statistics(self) -> dict[str, bytes]:
        """Return the statistics of all simulators' wrappers."""
        return join_statistics(self._pool.call("read_statistics"))

    def close(self) -> None:
        """End the processes, and the programs that their simulators have started."""
        self._pool.close()


class ParallelSimulators(PooledSimulators, SingleSimulators):
    """Single environments in worker processes.

    The rank checks and encodes the results, because that costs little more for many simulators than for one, and many
    workers may share a core.
    """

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
        create = partial(_SimulatorsInWorker, render_mode=render_mode)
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
        return self._join(self._pool.step("step_for_rank", arguments))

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


class _SimulatorsInWorker(SerialSimulators):
    """The simulators of one worker, with arguments and results in the form of messages."""

    def __init__(self, assignment: Assignment, render_mode: str | None) -> None:
        arguments = assignment.environment, assignment.indices, assignment.first_number, assignment.first_seed
        super().__init__(*arguments, render_mode=render_mode, activities=assignment.activities)

    def measure(self) -> Timing:
        return measure(self)

    def start_for_rank(self) -> Results:
        return self._to_plain(self.start_each())

    def step_for_rank(self, actions: tuple[Any, ...], has_ended: Sequence[bool]) -> Results:
        return self._to_plain(self.step_each(unpack(actions), has_ended))

    def _to_plain(self, answer: Results) -> Results:
        keeps = bool(self.info_keys), self.reports_raw
        return Results([to_plain_result(each, *keeps) for each in answer.results], answer.failures, answer.lives)


class SeparateGames(PooledSimulators):
    """Joins the steps of workers that each hold one game, or a vector environment of one simulator."""

    def __init__(self, environment: EnvironmentSettings, first_number: int, first_seed: int, num_players: int) -> None:
        num_games, self._num_players = environment.num_envs // num_players, num_players
        self._pool = WorkerPool(_GameInWorker, environment, first_number, first_seed, num_games)
        self.watchdog = self._pool.watchdog
        super().__init__(environment, self._pool.spaces(), environment.num_envs)
        self.description = self._pool.call("describe")[0] | {"num_processes": num_games}
        self.match_parts(self.parts)  # Workers may order the keys of a Dict differently.

    def cut_first_episodes(self, lengths: np.ndarray) -> None:
        """Truncate the first episodes after `lengths` [B] steps, if the environment can reset single simulators."""
        for rows in self._pool.rows:
            self._pool.worker_of(rows.start).send("cut_first_episodes", lengths[rows])

    def deactivate(self, index: int) -> None:
        """Give a simulator fixed actions from now on."""
        self._pool.deactivate(index, index % self._num_players)

    def _start(self) -> Step:
        answers = self._pool.start()
        blank = blank_step(np.zeros((self._num_players, *self.encoding.shape), self.encoding.dtype), None)
        # A game that fails has no step of its own to repeat.
        self._steps: Sequence[Step] = [next((each for each in answers if isinstance(each, Step)), blank)] * len(answers)
        return self._join(answers)

    def _advance(self, actions: np.ndarray) -> Step:
        return self._join(self._pool.step("step_for_rank", [(actions[rows],) for rows in self._pool.rows]))

    def _failed(self, game: int, failure: Failure | None) -> Step:
        """Return a step that truncates the episodes of a game, and repeats its last observations."""
        last, size = self._steps[game], self._num_players
        step = blank_step(last.observations, last.masks)._replace(raw=last.raw, infos=self._read_infos([{}] * size))
        return step._replace(truncated=~step.truncated, failures=[failure] if failure else [], failed=range(size))

    def _join(self, answers: Sequence[Step | Failure | None]) -> Step:
        self._steps = [each if isinstance(each, Step) else self._failed(k, each) for k, each in enumerate(answers)]
        return join_steps(self._steps)


class _GameInWorker(BatchedSimulators):
    """The game of one worker."""

    def __init__(self, assignment: Assignment) -> None:
        game = assignment.environment.model_copy(update={"num_envs": len(assignment.indices)})
        first = assignment.indices[0]
        number, seed = assignment.first_number + first, assignment.first_seed + first
        super().__init__(game, number, seed, 1, assignment.activities[first])

    def start_for_rank(self) -> Step:
        return self._begin()._replace(infos=self._read_infos([{}] * self.num_envs), raw=to_plain(self.raw))

    def step_for_rank(self, actions: np.ndarray) -> Step:
        return self.step(actions)._replace(raw=to_plain(self.raw))


def pack(value: Any) -> tuple[Any, ...]:
    """Prepare a value for a message; an array of numbers becomes built-in types, which pickle much faster."""
    if type(value) is np.ndarray and value.dtype.kind in "biuf":
        return value.shape, value.dtype.str, bytearray(value.tobytes())
    return (value,)


def unpack(packed: tuple[Any, ...]) -> Any:
    """Return the value that `pack` has prepared."""
    return packed[0] if len(packed) == 1 else np.ndarray(*packed)


def to_plain_result(result: Result, keeps_numbers: bool, keeps_info: bool = False) -> Result:
    """Convert a result to picklable types. Pack the observation, and keep only the info entries that the rank reads."""
    observation, reward, terminated, truncated = map(to_plain, result[:4])
    has_ended = terminated is not False or truncated is not False
    info: dict[str, Any] = read_info_numbers(result[4]) if keeps_numbers or has_ended else {}
    if keeps_info:
        info = to_plain(result[4])
    elif MASK_KEY in result[4]:
        info[MASK_KEY] = to_plain(result[4][MASK_KEY])
    return pack(observation), reward, terminated, truncated, info


def to_plain(value: Any) -> Any:
    """Return a value as built-in types and arrays of numbers; as text if that is impossible."""
    if type(value) in _PLAIN_TYPES or (type(value) is np.ndarray and not value.dtype.hasobject):
        return value
    if isinstance(value, np.bool_ | np.float64):
        return value.item()
    if isinstance(value, Mapping):
        return {key: to_plain(part) for key, part in value.items()}
    if isinstance(value, tuple | list):
        return (tuple if isinstance(value, tuple) else list)(map(to_plain, value))
    if isinstance(value, np.ndarray) and value.dtype.hasobject:
        return to_plain(value.tolist())
    if isinstance(value, numbers.Real) and not isinstance(value, np.generic):
        return int(value) if isinstance(value, int) else as_float(value)
    with suppress(Exception):  # A user's package may raise anything.
        if not (array := np.asarray(value)).dtype.hasobject:
            return array[()]
    return shorten_value(value)
