"""Resolves `environment.own_process = "auto"`: two simulators must behave alike alone and side by side.

With `own_process = true`, training checks only that they do not exchange the same file.

Errors that separate processes do not cure are ignored here; the job's real simulators report them.

The check misses state that shows only after many steps, only between simulators other than the first two, only within a
vector environment, or only in results that ignore the seed. It does not see a launcher that a shell script calls, or a
port that compiled code opens; such a port may then stay blocked for a minute. A fast simulator is checked in the rank's
own process, so its crash ends the rank.
"""

import logging
import math
import os
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any

import numpy as np

from galampi.environments.backends import envpool_tasks
from galampi.environments.find_players import in_whole_games
from galampi.environments.interference.simulator_numbers import needs_own_numbers
from galampi.environments.interference.trial import Trial
from galampi.environments.make_env import find_spec, is_built_in
from galampi.environments.watchdog import limit_time
from galampi.environments.workers.pool import WorkerPool, uses_package
from galampi.errors import UserError
from galampi.job import EnvironmentSettings, Job
from galampi.runtime.solver_launch import HOLDS_PORTS, LaunchAttempt

log = logging.getLogger(__name__)

_NUM_STEPS, _NUM_SLOW_STEPS = 32, 5
_NUM_ROUNDS, _NUM_SLOW_ROUNDS = 10, 3
"""Number of times that a difference must repeat. Each further round makes chance at least four times less likely."""
_MIN_TIMEOUT_S = 5.0
_TIMEOUT_FACTOR = 10
"""A trial counts as hung after this multiple of the time that its calls took before, plus `_MIN_TIMEOUT_S`."""
_FILE_CHECK_TIMEOUT_S = 60.0
"""Time limit of one simulator in the check of files with `own_process = true`, where no earlier trial gives a time."""
_DIFFERS = "simulators disturb each other in one process"
_FAILS = "simulators fail in a shared process"
_TURN_OFF = "environment.own_process = false turns this check off"


class InterferenceError(UserError):
    """Simulators disturb each other, and galampi cannot separate them."""


def separate_for_training(job: Job, num_ranks: int) -> Job:
    """Return the job, with a process for each simulator if they need it; raise UserError if that is not enough."""
    job = _separate(job, num_ranks)
    if job.evaluation.every_env_steps and needs_own_numbers(job.environment, num_ranks * job.environment.num_envs):
        return job.model_copy(update={"environment": job.environment.with_own_numbers_in_evaluations()})
    return job


def _separate(job: Job, num_ranks: int) -> Job:
    num_simulators = num_ranks * job.environment.num_envs + bool(job.evaluation.every_env_steps)
    if num_simulators > job.environment.num_envs and _is_checked_vector(job.environment):
        _check_files(job.environment, _NUM_SLOW_STEPS)
    if job.environment.own_process is True:
        _check_files_of_own_processes(job.environment, num_simulators)
    if not (finding := _find_interference(job.environment, num_simulators)):
        return job
    if job.environment.vectorization == "sync" and job.environment.num_envs > 1:
        raise UserError(f"{finding}: set environment.own_process = true, not environment.vectorization; {_TURN_OFF}")
    log.warning("%s, so each gets a process of its own (environment.own_process)", finding)
    return job.with_environment(own_process=True)


def separate_for_playing(
    environment: EnvironmentSettings, report: Callable[[str], None], num_simulators: float = math.inf
) -> EnvironmentSettings:
    """Return settings under which so many simulators of an evaluation do not disturb each other."""
    try:
        if not (finding := _find_interference(environment, num_simulators)):
            return environment
    except InterferenceError:
        report(f"{environment.id}: simulators disturb each other, so they play one at a time")
        return environment.model_copy(update={"own_process": True, "num_envs": 1})
    report(f"{finding}, so each gets a process of its own")
    return environment.model_copy(update={"own_process": True})


def _is_checked_vector(environment: EnvironmentSettings) -> bool:
    """Return whether the environment is a vector environment of the user, of which each rank creates one."""
    spec = find_spec(environment.for_task(0).id)
    return spec.entry_point is None and not (
        _is_known_vector(environment) or environment.own_process != "auto" or environment.has_own_process
    )


def _is_known_vector(environment: EnvironmentSettings) -> bool:
    spec = find_spec(environment.for_task(0).id)
    is_of_gymnasium = spec.entry_point is None and str(spec.vector_entry_point).startswith("gymnasium.")
    return environment.id.startswith(envpool_tasks.PREFIX) or is_of_gymnasium


def _check_files_of_own_processes(environment: EnvironmentSettings, num_simulators: int) -> None:
    """Check the files of simulators that have their own processes, but share a working folder.

    A simulator passes if it fails, hangs, starts an MPI program or would block a port.
    """
    if environment.template_folder or num_simulators == 1 or _is_known_vector(environment) or is_built_in(environment):
        return
    with suppress(LaunchAttempt, TimeoutError):
        if num_simulators > in_whole_games(environment, 1):
            _check_files(environment, _NUM_SLOW_STEPS)


def _check_files(environment: EnvironmentSettings, num_steps: int) -> None:
    """Raise InterferenceError if two simulators, each in a process of its own, exchange the same file."""
    pair = environment.model_copy(update={"own_process": True, "num_envs": 2})
    is_only_trial = environment.own_process is True

    def find_files(k: int) -> set[str]:
        with suppress(UserError), closing(WorkerPool(Trial.in_worker, pair, 0, 0, 1)) as pool:
            if not is_only_trial:
                return set(pool.call("find_exchanged_files", k, num_steps)[0])
            with limit_time(_FILE_CHECK_TIMEOUT_S):
                return set(pool.call("find_files_cautiously", k, num_steps)[0])
        return set()

    if (first := find_files(0)) and (shared := first & find_files(1)):
        raise InterferenceError(
            f"{environment.id}: all simulators write {os.path.relpath(min(shared))!r}, so they would read each other's "
            f"values: set environment.template_folder to give each a working folder, or use '{{simulator}}' in "
            f"environment.kwargs; {'separate processes still share a folder' if is_only_trial else _TURN_OFF}"
        )


def _find_interference(environment: EnvironmentSettings, num_simulators: float) -> str:
    """Return why each simulator needs its own process, or ''. Raise InterferenceError if that does not help."""
    ids = [task.id for task in environment.each_task]
    for each in dict.fromkeys(ids) if len(set(ids)) > 1 else ():  # A trial has only the first two tasks.
        tasks = tuple(task for task, own in zip(environment.tasks, ids, strict=True) if own == each)
        if finding := _find_interference(environment.model_copy(update={"tasks": tasks}), num_simulators):
            return finding
    is_known = find_spec(ids[0]).entry_point is None or is_built_in(environment)
    if environment.own_process != "auto" or environment.has_own_process or is_known:
        return ""
    plain = environment.model_copy(update={"controller": ""})
    if environment.controller and (finding := _find_interference(plain, num_simulators)):
        return finding
    finding, is_slow = _try_one_process(environment, num_simulators)
    if not finding:
        return ""
    separate = environment.model_copy(update={"own_process": True})
    try:
        has_pair = finding != HOLDS_PORTS and num_simulators > in_whole_games(separate, 1)
        differ = has_pair and _differ(Trial(separate).play, is_slow)
    except UserError:
        differ = has_pair = False
    if not has_pair and finding == _FAILS:
        return ""  # Nothing shows that separate processes would help.
    if differ:
        raise InterferenceError(
            f"{environment.id}: simulators disturb each other even in separate processes, probably by files or ports: "
            "set environment.template_folder to give each a working folder, or use '{simulator}' in "
            f"environment.kwargs; {_TURN_OFF}"
        )
    if has_pair:
        _check_files(environment, _NUM_SLOW_STEPS)
    return f"{environment.id}: {finding}"


def _try_one_process(environment: EnvironmentSettings, num_simulators: float) -> tuple[str, bool]:
    """Return the finding about two simulators in one process, or '', and whether they are slow.

    That is this process if it would hold several simulators anyway. Otherwise it is a worker, which takes a second to
    start, but may crash. An environment that imports mpi4py might wait for the other ranks here.
    Raise InterferenceError if the simulators behave alike, but share a file.
    """
    may_run_here = environment.num_envs > 1 and not (
        environment.requires_workers or uses_package(environment, "mpi4py")
    )
    started_s, trial, is_slow = time.monotonic(), Trial(environment), True
    call: Callable[..., Any] = lambda method, *arguments: getattr(trial, method)(*arguments)  # noqa: E731
    # Several simulators without numbers must collide on a fixed port, which the trial then shows.
    spares_ports = num_simulators == 1 or environment.is_numbered
    try:
        with ExitStack() as stack:
            if not may_run_here or (is_slow := trial.is_slow(spares_ports)):
                pair = environment.model_copy(update={"num_envs": 2})
                pool = stack.enter_context(closing(WorkerPool(Trial.in_worker, pair, 0, 0, 1)))
                pool.call("import_modules")  # Outside the time limit.
                is_slow = may_run_here or pool.call("is_slow", spares_ports)[0]
                call = lambda *arguments: pool.call(*arguments)[0]  # noqa: E731
            if environment.controller and (num_simulators == 1 or call("controller_repeats", _NUM_SLOW_STEPS)):
                return "", is_slow
            play = partial(call, "play")
            differ = num_simulators > 1 and _differ(play, is_slow, _timeout_s(started_s))
            if differ is None:
                differ = _outlives(environment, play, is_slow)
            if differ:
                return _DIFFERS, is_slow
            may_share_files = num_simulators > in_whole_games(environment, 1) and call("may_exchange_files")
    except LaunchAttempt as attempt:
        return str(attempt), True
    except UserError:
        return _FAILS, is_slow
    except TimeoutError:
        return "", is_slow
    if may_share_files:
        _check_files(environment, _NUM_SLOW_STEPS if is_slow else _NUM_STEPS)
    return "", is_slow


def _outlives(environment: EnvironmentSettings, play: Callable[[int, bool], np.ndarray], is_slow: bool) -> bool:
    """Return whether results repeat only in new processes: they follow the seed, but state outlives a simulator."""
    play_anew = Trial(environment.model_copy(update={"own_process": True})).play
    with suppress(UserError):
        return bool(_differ(lambda steps, is_shared: (play if is_shared else play_anew)(steps, is_shared), is_slow))
    return False


def _differ(
    play: Callable[[int, bool], np.ndarray], is_slow: bool, timeout_s: float = threading.TIMEOUT_MAX
) -> bool | None:
    """Return whether simulators fail only side by side, or results that repeat alone always differ side by side.

    Observations, rewards and ends of episodes are judged apart, because some of them may ignore the seed. Return None
    if that leaves the answer open. Raise UserError if the simulators fail alone, and TimeoutError if they hang alone.
    """
    num_steps, first = _NUM_SLOW_STEPS if is_slow else _NUM_STEPS, None
    is_suspect = np.ones(3, np.bool_)
    for _ in range(_NUM_SLOW_ROUNDS if is_slow else _NUM_ROUNDS):
        started_s = time.monotonic()
        with limit_time(timeout_s):
            alone = play(num_steps, False)
        first = alone if first is None else first
        is_suspect &= (alone == first).all(axis=(0, 1))
        if is_suspect.any():
            try:
                with limit_time(_timeout_s(started_s)):
                    is_suspect &= (play(num_steps, True) != first).any(axis=(0, 1))
            except UserError, TimeoutError:
                return True
        if not is_suspect.any():
            return False if (alone == first).all() else None
    return True


def _timeout_s(started_s: float) -> float:
    return _MIN_TIMEOUT_S + _TIMEOUT_FACTOR * (time.monotonic() - started_s)
