"""Plays trial simulators with fixed seeds and actions: one after the other, or side by side."""

import itertools
import zlib
from collections.abc import Generator, Sequence
from contextlib import ExitStack, closing, nullcontext, suppress
from typing import Self

import numpy as np

from galampi.environments import controller
from galampi.environments.backends.serial import SerialSimulators
from galampi.environments.backends.vector_env import BatchedSimulators
from galampi.environments.choose_simulators import make_simulators
from galampi.environments.find_players import in_whole_games, is_batched
from galampi.environments.interference.file_watch import FileWatch
from galampi.environments.make_env import environment_modules
from galampi.environments.seeding import GlobalGenerators, restored_generators, seed_global_generators
from galampi.environments.simulators import Simulators
from galampi.environments.watchdog import Activity
from galampi.environments.workers.choose_number import measure
from galampi.environments.workers.process import Assignment
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.runtime.solver_launch import intercept_launchers, intercept_ports


class Trial:
    """Creates simulators, or games, in this process unless the settings give each its own."""

    def __init__(self, environment: EnvironmentSettings, activities: Sequence[Activity] | None = None) -> None:
        self._environment, self._activities, self._watch = environment, activities, FileWatch()

    @classmethod
    def in_worker(cls, assignment: Assignment) -> Self:
        """Create a trial that reports its calls to the watchdog of the rank."""
        controller.log.disabled = True  # The job's real simulators report the same findings.
        return cls(assignment.environment, assignment.activities)

    def close(self) -> None:
        """Do nothing: no simulator stays open between calls."""

    def import_modules(self) -> int:
        """Import the environment, and return the number of its modules."""
        return len(environment_modules(self._environment))

    def is_slow(self, spares_ports: bool) -> bool:
        """Time one simulator. Raise LaunchAttempt if it starts an MPI program, or would block a port to be spared."""
        modules, ports = environment_modules(self._environment), intercept_ports() if spares_ports else nullcontext()
        with restored_generators(modules), intercept_launchers(), ports, closing(self._create(0)) as simulator:
            return measure(simulator, warms_up=False).is_slow

    def play(self, num_steps: int, side_by_side: bool) -> np.ndarray:
        """Return checksums [2, 1 + num_steps, 3] of two simulators' observations, rewards, and ends of episodes.

        Each simulator has its own state of the global generators. Raise UserError if one cannot be created or reset.
        """
        modules = environment_modules(self._environment)
        generators, checksums = GlobalGenerators(modules), np.zeros((2, 1 + num_steps, 3), np.int64)
        calls = [0, 1] * (num_steps + 3)  # With constructor, reset and close.
        with restored_generators(modules), intercept_launchers(), self._watch, ExitStack() as stack:
            players = [stack.enter_context(closing(self._play_one(k, checksums[k]))) for k in (0, 1)]
            restore = [generators.save()] * 2
            for k, run in itertools.groupby(calls if side_by_side else sorted(calls)):
                restore[k]()
                for _ in run:
                    next(players[k], None)
                restore[k] = generators.save()
        return checksums

    def may_exchange_files(self) -> bool:
        """Return whether the simulators of `play` have read files that change, if only in their constructors."""
        return bool(self._watch.exchanged_files())

    def find_exchanged_files(self, k: int, num_steps: int) -> set[str]:
        """Play simulator k in this process, and return the files that its reset and steps exchange."""
        here = Trial(self._environment.model_copy(update={"own_process": False}), self._activities)
        watch = FileWatch()
        with closing(here._play_one(k, np.zeros((1 + num_steps, 3), np.int64))) as player:
            with watch:
                next(player)
            watch.forget_uses()
            for _ in range(1 + num_steps):
                with watch:
                    next(player, None)
        return watch.exchanged_files()

    def controller_repeats(self, num_steps: int) -> bool:
        """Return the result of the controller's own check. Unlike checksums, it allows for a solver's warm start."""
        self.play(num_steps, True)
        return not any(each.is_incurable for each in controller.Findings.by_controller.values())

    def _play_one(self, k: int, checksums: np.ndarray) -> Generator[None]:
        """Fill in the checksums of simulator k, and yield after each of its calls. They stay 0 after a failure."""
        seed_global_generators(k)
        generator = np.random.default_rng(k)
        with closing(self._create(k)) as simulator:
            yield
            checksums[0, 0] = zlib.crc32(simulator.reset().tobytes())
            yield
            with suppress(UserError):  # Training reports an invalid result, with the right episode and step.
                for row in checksums[1:]:
                    step = simulator.step(_draw_actions(simulator, generator))
                    if step.failures:
                        return
                    results = step.observations, step.rewards, step.terminated | step.truncated
                    row[:] = [zlib.crc32(each.tobytes()) for each in results]
                    yield

    def _create(self, k: int) -> Simulators:
        size = in_whole_games(self._environment, 1)
        one, number = self._environment.for_simulator(k).model_copy(update={"num_envs": size}), k * size
        if one.has_own_process:
            return make_simulators(one, seed=number, first_number=number)
        if self._activities:
            self._activities[k].episode = 0
        if is_batched(one):
            return BatchedSimulators(one, number, number, 1, self._activities[k] if self._activities else None)
        return SerialSimulators(one, [k], 0, 0, activities=self._activities)


def _draw_actions(simulators: Simulators, generator: np.random.Generator) -> np.ndarray:
    """Return random actions that the masks allow."""
    actuation, size = simulators.actuation, simulators.num_envs
    scores = generator.random((size, actuation.num_choices)) + (0 if simulators.masks is None else simulators.masks)
    choices = actuation.examples(size, scores if actuation.num_choices else None)
    return np.where(actuation.sizes, choices, generator.uniform(-1, 1, choices.shape)).astype(actuation.dtype)
