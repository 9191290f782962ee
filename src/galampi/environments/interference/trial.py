"""Plays trial simulators with fixed seeds and actions, in turn or side by side, and watches the files they use."""

import itertools
import os
import re
import stat
import sys
import zlib
from collections.abc import Generator, Sequence
from contextlib import ExitStack, closing, nullcontext, suppress
from functools import cache
from typing import Any, Self

import numpy as np

from galampi.environments import controller
from galampi.environments.backends.single_env import SerialSimulators
from galampi.environments.backends.vector_env import BatchedSimulators
from galampi.environments.choose_simulators import make_simulators
from galampi.environments.find_players import in_whole_games, is_batched
from galampi.environments.make_env import environment_modules
from galampi.environments.seeding import GlobalGenerators, restored_generators, seed_global_generators
from galampi.environments.simulators import Simulators
from galampi.environments.watchdog import Activity
from galampi.environments.workers.choose_num_workers import measure
from galampi.environments.workers.process import Assignment
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.runtime.solver_launch import intercept_launchers, intercept_ports

_PROGRAM_EVENTS = "subprocess.Popen", "os.system", "os.posix_spawn", "os.fork", "os.forkpty"
_SYSTEM_FILE = re.compile("/(proc|sys|dev(?!/shm)|.*/__pycache__)/")
_watches: list[FileWatch] = []


class Trial:
    """Creates simulators, or games, in this process unless the settings give each its own."""

    def __init__(self, environment: EnvironmentSettings, activities: Sequence[Activity] | None = None) -> None:
        self._environment, self._activities, self._watch = environment, activities, FileWatch()

    @classmethod
    def in_worker(cls, assignment: Assignment) -> Self:
        """Create a trial that reports its calls to the watchdog of the rank."""
        controller.log.disabled = True  # The job's real simulators report the same findings.
        return cls(assignment.environment, assignment.activities)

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

    def find_files_cautiously(self, k: int, num_steps: int) -> set[str]:
        """Return `find_exchanged_files`. Raise LaunchAttempt before an MPI program starts, or a port is blocked."""
        with intercept_launchers(), intercept_ports():
            return self.find_exchanged_files(k, num_steps)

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


class FileWatch:
    """Finds, as a context manager, the files through which a simulator talks to its solver.

    Two simulators collide in such a file only when their steps overlap in time, so their results would not show it.
    It sees only the files that Python opens and those in the folder where a program starts, and no other job in that
    folder. It sees the changes by compiled code and by other programs only between two entries or exits.
    """

    def __init__(self) -> None:
        self._folders, self._starts_programs = {os.getcwd()}, False
        self._statuses: dict[str, os.stat_result | None] = {}
        self.forget_uses()

    def forget_uses(self) -> None:
        """Forget the reads and writes so far, but go on watching their files."""
        self._read, self._changed, self._overwritten, self._accessed = (set[str]() for _ in range(4))

    def exchanged_files(self) -> set[str]:
        """Return the files that have changed and were read. A log only grows, or nothing reads it."""
        # Many file systems do not record an access, so a program may have read any file.
        inputs = self._overwritten if self._starts_programs else self._overwritten & self._accessed
        return inputs | (self._read & (self._changed | self._overwritten))

    def __enter__(self) -> Self:
        _add_audit_hook()
        self._statuses = self._read_statuses()
        _watches.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        _watches.remove(self)
        for path, new in self._read_statuses().items():
            old = self._statuses.get(path)
            if new is None or (old and (old.st_mtime_ns, old.st_size) == (new.st_mtime_ns, new.st_size)):
                continue
            self._changed.add(path)
            if old and new.st_size <= old.st_size:
                self._overwritten.add(path)
            if old and old.st_ino == new.st_ino and old.st_atime_ns != new.st_atime_ns:
                self._accessed.add(path)

    def note_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Note an audit event of Python."""
        if event in _PROGRAM_EVENTS:
            self._starts_programs = True
            if event == "subprocess.Popen" and arguments[2]:
                self._folders.add(os.path.abspath(os.fsdecode(arguments[2])))
        elif event == "open":
            flags, is_read = arguments[2], not arguments[2] & os.O_WRONLY
            self._note_use(arguments[0], is_read, bool(flags & (os.O_WRONLY | os.O_RDWR) and not flags & os.O_APPEND))
        elif event == "os.rename" or (event == "os.remove" and arguments[1] == -1):  # Not relative to another folder.
            self._note_use(arguments[event == "os.rename"], False, True)

    def _note_use(self, name: Any, is_read: bool, is_overwritten: bool) -> None:
        if isinstance(name, int) or _SYSTEM_FILE.match(path := os.path.abspath(os.fsdecode(name))):
            return
        if not os.path.isdir(path):
            self._statuses.setdefault(path, _read_status(path))
            self._read.update([path] * is_read)
            self._overwritten.update([path] * is_overwritten)

    def _read_statuses(self) -> dict[str, os.stat_result | None]:
        paths = set(self._statuses)
        for folder in self._folders:
            with suppress(OSError):
                paths.update(os.path.join(folder, name) for name in os.listdir(folder))
        return {path: _read_status(path) for path in paths}


def _read_status(path: str) -> os.stat_result | None:
    with suppress(OSError):
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            return status
    return None


@cache
def _add_audit_hook() -> None:
    """Pass audit events to the open watches. Python cannot remove a hook, so a process gets only one."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        for watch in _watches:
            watch.note_event(event, arguments)

    sys.addaudithook(hook)
