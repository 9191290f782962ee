"""Multi-agent games, each in a process of its own. A vector environment runs so with one simulator in each."""

from collections.abc import Sequence

import numpy as np

from galampi.environments.backends.vector_env import BatchedSimulators
from galampi.environments.simulators import Step, blank_step, join_steps
from galampi.environments.watchdog import Failure
from galampi.environments.workers.messages import to_plain
from galampi.environments.workers.pool import PooledSimulators, WorkerPool
from galampi.environments.workers.process import Assignment
from galampi.job import EnvironmentSettings


class SeparateGames(PooledSimulators):
    """Joins the steps of workers that each hold a `BatchedSimulators` with one game."""

    def __init__(self, environment: EnvironmentSettings, first_number: int, first_seed: int, num_players: int) -> None:
        num_games, self._num_players = environment.num_envs // num_players, num_players
        self._pool = WorkerPool(_InWorker, environment, first_number, first_seed, num_games)
        self.watchdog = self._pool.watchdog
        super().__init__(environment, self._pool.spaces(), environment.num_envs)
        self.description = self._pool.call("describe")[0] | {"num_processes": num_games}
        self.match_parts(self.parts)  # Workers may order the keys of a Dict differently.

    def match_parts(self, parts: str) -> None:
        """Encode observations in the order of a policy's `parts`; raise UserError if they differ."""
        super().match_parts(parts)
        self._pass_on("match_parts", self.parts)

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
        return self._join(self._pool.step("step", [(actions[rows],) for rows in self._pool.rows]))

    def _failed(self, game: int, failure: Failure | None) -> Step:
        """Return a step that truncates the episodes of a game, and repeats its last observations."""
        last, size = self._steps[game], self._num_players
        step = blank_step(last.observations, last.masks)._replace(raw=last.raw, infos=self._read_infos([{}] * size))
        return step._replace(truncated=~step.truncated, failures=[failure] if failure else [], failed=range(size))

    def _join(self, answers: Sequence[Step | Failure | None]) -> Step:
        self._steps = [each if isinstance(each, Step) else self._failed(k, each) for k, each in enumerate(answers)]
        return join_steps(self._steps)


class _InWorker(BatchedSimulators):
    """The game of one worker."""

    def __init__(self, assignment: Assignment) -> None:
        game = assignment.environment.model_copy(update={"num_envs": len(assignment.indices)})
        first = assignment.indices[0]
        number, seed = assignment.first_number + first, assignment.first_seed + first
        super().__init__(game, number, seed, 1, assignment.activities[first])

    def start_each(self) -> Step:
        return self._begin()._replace(infos=self._read_infos([{}] * self.num_envs), raw=to_plain(self.raw))

    def step(self, actions: np.ndarray) -> Step:
        return super().step(actions)._replace(raw=to_plain(self.raw))
