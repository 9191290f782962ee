"""Evaluates policies in a subprocess, so that training neither waits nor has its random generators advanced.

The rank sends a `Request`, and gets an `Answer`. An episode's index and the job's seed determine its seed, so the same
request gives every policy the same episodes.
"""

import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection, Pipe
from typing import NamedTuple

import cloudpickle
import numpy as np
import torch

from galampi.environments import Simulators
from galampi.environments.controller import Findings
from galampi.environments.find_players import in_whole_games
from galampi.environments.interference.simulator_numbers import spread_numbers
from galampi.environments.make_env import dump_definitions, load_definitions
from galampi.environments.watchdog import limit_hangs
from galampi.errors import UserError
from galampi.job import EnvironmentSettings, Job, import_modules
from galampi.policies.actor import Player
from galampi.policies.evaluation import draw_seeds
from galampi.policies.play_episodes import (
    MAX_SIMULATORS,
    Choose,
    EpisodeSeries,
    choose_batch_size,
    count_per_task,
    find_episode_limits,
)
from galampi.policies.stored_policy import StoredPolicy
from galampi.results.evaluation import Actions, EvaluatedEpisode, Scores
from galampi.runtime.launcher import forget_launcher
from galampi.runtime.stop_signals import leave_stop_signals_to_rank

_EXIT_TIMEOUT_S = 5.0
_MAX_EPISODES = 1 << 28
"""Number of seeds that are set aside for the evaluations of a run."""
_DURING_TRAINING = 1
"""Extra entropy, so that the command `evaluate` plays other episodes than those that have chosen the best policy."""


class Request(NamedTuple):
    """Episodes to play with a policy, in the environment of its job."""

    policy: StoredPolicy
    episodes: range  # Indices among the episodes of the run's evaluations.
    actions: Actions
    num_simulators: int  # Simulators that train.
    is_trial: bool = False  # Whether each episode takes only one env step.
    has_held_out: bool = False  # Whether the held-out tasks play too.


class Answer(NamedTuple):
    """Results of the episodes of a request, in their order; none if the request as a whole has failed."""

    returns: Sequence[float] = ()  # NaN where the simulator has failed.
    lengths: Sequence[int] = ()
    env_steps: int = 0  # Env steps that the request has cost.
    error: str = ""  # The first error, if there is any.
    held_out: Mapping[str, float] = {}  # Mean return of each held-out task, if the request has asked for them.


class EvaluationProcess:
    """A process that plays the episodes of one request at a time."""

    def __init__(self, job: Job) -> None:
        """Start the process; raise UserError if classes of a script or notebook cannot be sent to it."""
        references = (each.rpartition(":") for each in (job.network.kind, job.network.distribution))
        network = {name: getattr(sys.modules[module], name) for module, _, name in references if module == "__main__"}
        definitions = dump_definitions(job.with_held_out_tasks().environment), cloudpickle.dumps(network)
        self._connection, other_end = Pipe()
        # multiprocessing would run the user's script again. A new process group shields the process from Ctrl-C.
        with other_end:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-c", f"import {__name__} as module; module.serve({other_end.fileno()})"],
                stdin=subprocess.DEVNULL,
                env=os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
                pass_fds=[other_end.fileno()],
                process_group=0,
            )
        self.close = weakref.finalize(self, _close, self._process, self._connection)
        self._connection.send((job, *definitions))

    @property
    def has_answer(self) -> bool:
        """Whether `receive` would not wait."""
        return self._connection.poll()

    def send(self, request: Request) -> None:
        """Send a request without blocking. Call this only after the previous answer was received."""

        def send() -> None:
            with suppress(OSError):  # The process has ended; `receive` reports it.
                self._connection.send(request)

        threading.Thread(target=send, name="galampi-evaluation", daemon=True).start()

    @property
    def is_closed(self) -> bool:
        """Whether the process has ended."""
        return self._connection.closed

    def receive(self) -> Answer:
        """Wait for the answer, or for the end of the process."""
        try:
            answer: Answer = self._connection.recv()
        except EOFError, OSError:
            self.close()
            return Answer(error=f"its process has ended with code {self._process.returncode}")
        return answer


def _close(process: subprocess.Popen[bytes], connection: Connection) -> None:
    connection.close()
    with suppress(subprocess.TimeoutExpired):
        process.wait(_EXIT_TIMEOUT_S)
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def serve(descriptor: int) -> None:
    """Answer requests until the other end of a connection is closed."""
    leave_stop_signals_to_rank()
    forget_launcher()
    threading.Thread(target=_exit_if_rank_dies, args=(os.getppid(),), daemon=True).start()
    # A terminal may stop a background process group when it prints.
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    torch.set_num_threads(1)
    os.set_inheritable(descriptor, False)
    with Connection(descriptor) as connection, suppress(EOFError, ConnectionError):
        job, environment, network = connection.recv()
        load_definitions(environment)
        vars(sys.modules["__main__"]).update(pickle.loads(network))
        import_modules(job.for_playing)
        episodes = _Episodes(connection)
        while True:
            connection.send(episodes.answer(connection.recv()))


def _exit_if_rank_dies(rank: int) -> None:
    """End this process some time after its rank, also within a long step; its workers then end their solvers."""
    while os.getppid() == rank:
        time.sleep(1)
    time.sleep(_EXIT_TIMEOUT_S)
    os.killpg(0, signal.SIGKILL)


def _count_per_task(request: Request) -> int:
    job = request.policy.job
    return count_per_task(
        job.environment, 1 if request.is_trial else job.evaluation.num_episodes, request.num_simulators
    )


class _Episodes:
    """Plays the episodes of requests; raises EOFError as soon as the connection is closed."""

    def __init__(self, connection: Connection) -> None:
        self._connection, self._env_steps = connection, 0
        self._series: EpisodeSeries | None = None

    def answer(self, request: Request) -> Answer:
        """Play the episodes, and play them again if they turn out to have shared the state of a controller."""
        self._env_steps, num_late, job = 0, -1, request.policy.job
        try:
            with limit_hangs(job.max_time_s):
                while num_late < len(Findings.late):
                    num_late, episodes = len(Findings.late), self._play(request, job.environment)
                held_out = self._play_held_out(request) if request.has_held_out and job.evaluation.tasks else {}
        except UserError as error:
            return Answer(env_steps=self._env_steps, error=str(error))
        returns, lengths = [each.episodic_return for each in episodes], [each.length for each in episodes]
        first_error = next((each.error for each in episodes if each.error), "")
        return Answer(returns, lengths, self._env_steps, first_error, held_out)

    def _play_held_out(self, request: Request) -> Mapping[str, float]:
        """Return the mean return of each held-out task. Their episodes follow those of the other tasks."""
        job = request.policy.job
        environment, num_trained = job.with_held_out_tasks().environment, len(job.environment.each_task)
        per_task = _count_per_task(request)
        own = request._replace(episodes=range(num_trained * per_task, len(environment.tasks) * per_task))
        played = []
        with suppress(UserError):  # They must not keep a policy from becoming the best; their returns are then NaN.
            played = self._play(own, environment)
        names = environment.task_names
        return Scores.of_episodes(played, names[:num_trained], names[num_trained:]).held_out_returns

    def _play(self, request: Request, environment: EnvironmentSettings) -> list[EvaluatedEpisode]:
        policy = request.policy
        first_seed, action_seed = draw_seeds(policy.job.seed, _MAX_EPISODES, _DURING_TRAINING)
        player = Player(policy, action_seed + request.episodes.start, environment.task_names)

        def choose_for(simulators: Simulators, first: int) -> Choose:
            is_greedy = request.actions == "greedy"
            choose = None if policy.is_controller else player.choose_for(simulators, first, is_greedy=is_greedy)

            def choose_unless_closed(
                observations: np.ndarray, life_lost: np.ndarray, playing: np.ndarray
            ) -> np.ndarray:
                if self._connection.poll():
                    raise EOFError
                self._env_steps += int(playing.sum())
                if choose is None:
                    return np.stack([simulators.actuation.zero()] * len(playing))
                return choose(observations, life_lost, playing)

            return choose_unless_closed

        series = replace(
            self._prepare(request, first_seed),
            first_episode=request.episodes.start,
            num_episodes=request.episodes.stop,
            job_env_steps=policy.env_steps,
        ).with_settings({"tasks": environment.tasks})
        return sorted(series.play(request.actions, choose_for), key=lambda each: each.episode)

    def _prepare(self, request: Request, first_seed: int) -> EpisodeSeries:
        """Return the series of all episodes. It chooses their order once, because that costs env steps."""
        if self._series is not None and not request.is_trial:
            return self._series
        environment = request.policy.job.environment
        num_simulators, game = request.num_simulators, in_whole_games(environment, 1)
        # After those of training, unless the numbers choose levels: they may name ports or files.
        first_number = 0 if environment.evaluates_own_numbers else num_simulators
        numbers: Sequence[int] = range(
            0 if environment.has_own_process else in_whole_games(environment, MAX_SIMULATORS)
        )
        if environment.is_numbered:
            numbers = spread_numbers(_count_per_task(request), num_simulators, game)
        series = EpisodeSeries(
            environment=environment,
            limits=find_episode_limits(
                request.policy.job.with_held_out_tasks().environment, None, 1 if request.is_trial else None
            ),
            batch_size=choose_batch_size(environment, num_simulators),
            num_episodes=_MAX_EPISODES,
            first_seed=first_seed,
            first_number=first_number,
            numbers=[first_number + number for number in numbers],
            per_task=_count_per_task(request),
            job_env_steps=request.policy.env_steps,
        )
        if not request.is_trial:
            series.choose_order(is_paired=True)
            self._series, self._env_steps = series, self._env_steps + series.num_trial_steps
        return series
