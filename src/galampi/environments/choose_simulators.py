"""Chooses how a rank runs its simulators: built in, as a vector environment, serially, or in worker processes."""

import logging
import math
from collections.abc import Collection, Sequence
from contextlib import ExitStack, closing
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Literal

import numpy as np

from galampi.environments.backends.atari import (
    ATARI_BYTES,
    AtariGames,
    is_plain_atari,
    life_loss_ends_return,
    max_episode_frames,
)
from galampi.environments.backends.cartpole import CartPoles
from galampi.environments.backends.single_env import SerialSimulators
from galampi.environments.backends.vector_env import BatchedSimulators
from galampi.environments.find_players import in_whole_games, is_batched
from galampi.environments.make_env import find_spec, is_of_ale
from galampi.environments.seeding import MAX_SEED, restored_generators
from galampi.environments.simulators import Simulators, Step, check_same_spaces, join_steps
from galampi.environments.watchdog import Failure, Watchdog
from galampi.environments.workers.choose_num_workers import Timing, measure
from galampi.environments.workers.parallel import ParallelSimulators, SeparateGames
from galampi.environments.wrapper_chain import join_statistics
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.runtime.memory import require_memory

log = logging.getLogger(__name__)

_MAX_IO_BOUND_WORKERS = 64
"""Maximum default number of workers for I/O-bound simulators; each worker takes memory and five open files."""


def _is_plain_cartpole(environment: EnvironmentSettings) -> bool:
    spec = find_spec(environment.id)
    changes = environment.kwargs, environment.wrappers, environment.controller, spec.kwargs, spec.additional_wrappers
    is_cartpole = spec.entry_point == "gymnasium.envs.classic_control.cartpole:CartPoleEnv"
    return is_cartpole and not any((*changes, environment.observe_task, environment.requires_workers))


def _needs_parts(tasks: Collection[EnvironmentSettings]) -> bool:
    """Return whether each task gets a backend of its own. Single environments share one, so they step side by side."""
    if any(batched := [is_batched(task) for task in tasks]):
        return not all(batched) or not all(task.has_own_process for task in tasks)
    return all((is_plain_atari(task) and not task.controller) or _is_plain_cartpole(task) for task in tasks)


def time_limit(environment: EnvironmentSettings) -> int | None:
    """Return the env steps after which the environment truncates an episode; None if it has no time limit.

    With tasks, it is the longest of their limits.
    """
    if environment.tasks:
        return max(map(time_limit, environment.each_task), key=lambda limit: limit or math.inf)
    if environment.is_atari:
        return -(-max_episode_frames(environment) // environment.frame_skip)
    return environment.max_episode_steps or find_spec(environment.id).max_episode_steps


def make_simulators(
    environment: EnvironmentSettings,
    *,
    seed: int,
    num_threads: int = 1,
    life_ends_return: bool | Literal["auto"] = False,
    first_number: int = 0,
    num_ranks_on_node: int = 1,
    is_repeatable: bool = False,
    tasks: Sequence[int] = (),
) -> Simulators:
    """Create the simulators of one rank.

    Args:
        environment: Settings.
        seed: Seed of simulator 0; simulator i takes seed + i, so the ranges of two ranks must not overlap.
        num_threads: Cores to use: threads of the Atari emulator or envpool, or workers for CPU-bound simulators.
        life_ends_return: Whether to report lost lives; see `life_loss_ends_return`.
        first_number: Job-wide number of this rank's first simulator.
        num_ranks_on_node: Number of ranks that share the memory of this machine.
        is_repeatable: Whether episodes must not depend on a measured time.
        tasks: Task of each simulator, as `place_tasks` gives it. By default the simulators take the tasks in turn.

    Raises:
        UserError: The simulators cannot be created, or need more memory than is free.
    """
    num_envs, num_players = in_whole_games(environment, environment.num_envs), in_whole_games(environment, 1)
    tasks = list(tasks) or sorted(i // num_players % (len(environment.tasks) or 1) for i in range(num_envs))
    environment = environment.model_copy(update={"num_envs": num_envs}).with_placed_tasks(tasks, first_number)
    own = {task: environment.for_task(task) for task in tasks}
    spec = find_spec(own[tasks[0]].id)
    for task, settings in own.items():
        if (found := in_whole_games(settings, 1)) != num_players:
            raise UserError(
                f"environment.tasks: the task {environment.task_names[task]!r} has {found} agents; must have the "
                f"{num_players} of the task {environment.task_names[0]!r}"
            )
    if not 0 <= seed <= MAX_SEED - num_envs:
        raise UserError(f"seed: the first simulator's seed would be {seed}; must lie in [0, {MAX_SEED - num_envs}]")
    if is_of_ale(spec):
        if not environment.is_atari:
            game = "".join(word.capitalize() for word in spec.kwargs["game"].split("_"))
            raise UserError(f"environment.id is {environment.id!r}; must be 'ALE/{game}-v5' for this game")
        require_memory(num_ranks_on_node * num_envs * ATARI_BYTES, f"environment.num_envs is {num_envs}")
    ends = life_loss_ends_return(environment, life_ends_return)
    simulators: Simulators
    if environment.tasks and _needs_parts(own.values()):
        make = partial(make_simulators, num_threads=num_threads, life_ends_return=ends, is_repeatable=is_repeatable)
        with ExitStack() as on_error:
            parts = []
            for task, settings in own.items():
                first, part = tasks.index(task), settings.model_copy(update={"num_envs": tasks.count(task)})
                parts.append(make(part, seed=seed + first, first_number=first_number + first))
                on_error.callback(parts[-1].close)
            simulators = TaskParts(environment, first_number, parts) if len(parts) > 1 else parts[0]
            on_error.pop_all()
    elif is_batched(own[tasks[0]]) and environment.has_own_process:
        simulators = SeparateGames(environment, first_number, seed, num_players)
    elif is_batched(own[tasks[0]]):
        if environment.vectorization == "async" or environment.num_workers > 0:
            raise UserError(
                f"{environment.id} is a vector environment, which steps its simulators itself: "
                "environment.vectorization must be 'auto' or 'sync', and environment.num_workers 0"
            )
        simulators = BatchedSimulators(environment, first_number, seed, num_threads)
    elif not environment.tasks and is_plain_atari(environment) and not environment.controller:
        simulators = AtariGames(environment, seed, num_threads)
    elif not environment.tasks and _is_plain_cartpole(environment):
        simulators = CartPoles(environment, seed, time_limit(environment))
    else:
        num_workers, timing = _choose_num_workers(environment, num_threads, first_number, seed, is_repeatable)
        simulators = _make_serial_or_parallel(environment, num_workers, first_number, seed)
        assert simulators.watchdog is not None
        simulators.watchdog.longest_s += timing.longest_s
    simulators.tasks, simulators.reports_lost_lives = tasks, ends
    simulators.description |= {"id": environment.id, "first_seed": seed, "life_loss_ends_return": int(ends)}
    simulators.description.setdefault("autoreset_mode", "NextStep")
    return simulators


def with_same_workers(environment: EnvironmentSettings, simulators: Simulators) -> EnvironmentSettings:
    """Return settings under which further simulators run as these do, without the env steps of another timing."""
    if isinstance(simulators, ParallelSimulators):
        return environment.model_copy(update={"num_workers": simulators.description["num_processes"]})
    return environment.model_copy(update={"vectorization": "sync"} if isinstance(simulators, SerialSimulators) else {})


def _make_serial_or_parallel(environment: EnvironmentSettings, num_workers: int, number: int, seed: int) -> Simulators:
    """Run simulators in workers if there are any, and they can create them; otherwise in this process."""
    if num_workers:
        try:
            return ParallelSimulators(environment, number, seed, num_workers)
        except UserError as error:
            if environment.requires_workers:
                raise
            log.warning("simulators run serially in the rank's process, because workers cannot create them: %s", error)
    return SerialSimulators(environment, range(environment.num_envs), number, seed)


def _choose_num_workers(
    environment: EnvironmentSettings, num_cores: int, number: int, seed: int, is_repeatable: bool
) -> tuple[int, Timing]:
    """Return the number of workers (0 runs serially), and the timing of one trial simulator if it was measured."""
    num_envs, timing = environment.num_envs, Timing()
    if environment.has_own_process:
        return num_envs, timing
    if environment.vectorization == "sync":
        return 0, timing
    if environment.num_workers > 0:
        return min(environment.num_workers, num_envs), timing
    num_if_cpu_bound = min(num_envs, num_cores)
    num_if_io_bound = (
        min(num_envs, max(num_cores, _MAX_IO_BOUND_WORKERS)) if environment.num_workers == 0 else num_if_cpu_bound
    )
    trial = environment.model_copy(update={"num_envs": 1})
    if environment.requires_workers:
        # Measure in a worker: the simulator may hang, or may not work in the rank's own process.
        if num_if_io_bound > num_if_cpu_bound:
            with closing(ParallelSimulators(trial, number, seed, 1)) as worker:
                timing = worker.measure()
    elif num_if_io_bound > 1:
        with restored_generators(), closing(SerialSimulators(trial, [0], number, seed)) as simulators:
            timing = measure(simulators)
    if is_repeatable and timing.draws_globally and timing.is_slow:
        log.warning(
            "%s draws from global generators, so its episodes depend on the number of workers, and gossip.repeatable "
            "does not choose that by speed; set environment.num_workers",
            environment.id,
        )
        timing = Timing(longest_s=timing.longest_s)
    if not (timing.is_slow or environment.requires_workers):
        return 0, timing
    num_workers = num_if_io_bound if timing.is_io_bound else num_if_cpu_bound
    # A single worker is no faster than the rank itself, but it can be restarted.
    return num_workers if num_workers > 1 or environment.step_timeout_s else 0, timing


class TaskParts(Simulators):
    """One batch for each task, stepped in turn: vector environments, games and built-in simulators cannot mix tasks."""

    def __init__(self, environment: EnvironmentSettings, first_number: int, parts: Sequence[Simulators]) -> None:
        """Take over the parts; raise UserError if their spaces differ."""
        bounds = [0, *accumulate(part.num_envs for part in parts)]
        self._parts = [(part, slice(*ends)) for part, ends in zip(parts, pairwise(bounds), strict=True)]
        for part, rows in self._parts:
            check_same_spaces(environment, first_number + rows.start, part.spaces(), parts[0].spaces(), first_number)
        super().__init__(environment, parts[0].spaces(), bounds[-1])
        self.description = {key: value for part in reversed(parts) for key, value in part.description.items()}
        self.watchdog = _Watchdogs(self._parts) if any(part.watchdog for part in parts) else None
        self.match_parts(self.parts)  # Tasks may order the keys of a Dict differently.

    def cut_first_episodes(self, lengths: np.ndarray) -> None:
        """Truncate the first episodes after `lengths` [B] steps, where the backend can."""
        for part, rows in self._parts:
            part.cut_first_episodes(lengths[rows])

    def read_statistics(self) -> dict[str, bytes]:
        """Return the statistics of all simulators' wrappers."""
        return join_statistics(part.read_statistics() for part, _ in self._parts)

    def close(self) -> None:
        """Close all parts."""
        for part, _ in self._parts:
            part.close()

    def _pass_on(self, method: str, argument: Any) -> None:
        for part, _ in self._parts:
            getattr(part, method)(argument)

    def _start(self) -> Step:
        return self._join([part._begin()._replace(infos=None) for part, _ in self._parts])

    def _advance(self, actions: np.ndarray) -> Step:
        return self._join([part.step(actions[rows]) for part, rows in self._parts])

    def _join(self, steps: Sequence[Step]) -> Step:
        if len({step.masks is None for step in steps}) > 1:
            raise UserError("environment.tasks: only some tasks give action masks; all or none must")
        pairs = zip(steps, self._parts, strict=True)
        return join_steps(
            [step._replace(failures=_shifted(step.failures, rows), raw=part.raw) for step, (part, rows) in pairs]
        )


def _shifted(failures: Sequence[Failure], rows: slice) -> list[Failure]:
    return [failure._replace(simulator=rows.start + failure.simulator) for failure in failures]


class _Watchdogs(Watchdog):
    """The watchdogs of the parts, as one. It has no thread of its own."""

    def __init__(self, parts: Sequence[tuple[Simulators, slice]]) -> None:
        self._each = [(part.watchdog, rows) for part, rows in parts if part.watchdog]
        self.on_overdue = lambda waited_s: None
        for watchdog, _ in self._each:
            watchdog.on_overdue = lambda waited_s: self.on_overdue(waited_s)  # noqa: PLW0108

    @property
    def max_call_s(self) -> float:
        return max(watchdog.max_call_s for watchdog, _ in self._each)

    def stop(self) -> list[Failure]:
        return [failure for watchdog, rows in self._each for failure in _shifted(watchdog.stop(), rows)]
