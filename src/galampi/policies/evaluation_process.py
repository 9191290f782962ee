"""Evaluates policies in a subprocess, so that training neither waits nor has its random generators advanced.

The rank sends a `Request`. The process answers with the episodes, or with the text of an error.
"""

import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import weakref
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from typing import NamedTuple

import numpy as np
import torch
from gymnasium.vector.utils import CloudpickleWrapper

from galampi.environments import Simulators
from galampi.environments.find_players import in_whole_games
from galampi.environments.make_env import dump_definitions, load_definitions
from galampi.environments.watchdog import limit_hangs
from galampi.errors import UserError
from galampi.job import Job, import_modules
from galampi.policies.evaluation import draw_seeds
from galampi.policies.play_episodes import MAX_SIMULATORS, Choose, EpisodeSeries, choose_batch_size, find_episode_limits
from galampi.policies.player import Player
from galampi.policies.stored_policy import StoredPolicy
from galampi.runtime.launcher import forget_launcher
from galampi.runtime.stop_signals import leave_stop_signals_to_rank

_EXIT_TIMEOUT_S = 5.0


class Request(NamedTuple):
    """Episodes to play with a policy, in the environment of its job."""

    policy: StoredPolicy
    num_episodes: int
    first_number: int  # Number of the first simulator, which follows those that train.
    max_episode_steps: int | None = None


class EvaluationProcess:
    """A process that plays the episodes of one request at a time."""

    def __init__(self, job: Job) -> None:
        """Start the process; raise UserError if classes of a script or notebook cannot be sent to it."""
        references = (each.rpartition(":") for each in (job.network.kind, job.network.distribution))
        network = {name: getattr(sys.modules[module], name) for module, _, name in references if module == "__main__"}
        definitions = dump_definitions(job.environment), pickle.dumps(CloudpickleWrapper(lambda: network))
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

    def receive(self) -> list[tuple[float, int]]:
        """Wait for return and length of each episode; the return is NaN if its simulator has failed.

        Raise UserError if all have failed, or the process ends.
        """
        try:
            answer: list[tuple[float, int]] | str = self._connection.recv()
        except (EOFError, OSError):
            self.close()
            answer = f"its process has ended with code {self._process.returncode}"
        if isinstance(answer, str):
            raise UserError(answer)
        return answer


def _close(process: "subprocess.Popen[bytes]", connection: Connection) -> None:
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
        vars(sys.modules["__main__"]).update(pickle.loads(network)())
        import_modules(job.for_playing)
        while True:
            request = connection.recv()
            try:
                with limit_hangs(job.max_time_s):
                    episodes = _play(request, connection)
                connection.send(episodes)
            except UserError as error:
                connection.send(str(error))


def _exit_if_rank_dies(rank: int) -> None:
    """End this process some time after its rank, also within a long step; its workers then end their solvers."""
    while os.getppid() == rank:
        time.sleep(1)
    time.sleep(_EXIT_TIMEOUT_S)
    os.killpg(0, signal.SIGKILL)


def _play(request: Request, connection: Connection) -> list[tuple[float, int]]:
    """Return the return and length of each episode; raise EOFError as soon as the connection is closed."""
    policy, job = request.policy, request.policy.job
    first_seed, action_seed = draw_seeds(job.seed, request.num_episodes, policy.env_steps, request.num_episodes)
    player = Player(policy, action_seed)

    def choose_for(simulators: Simulators, first: int) -> Choose:
        choose = player.choose_for(simulators, first, is_greedy=job.evaluation.actions == "greedy")

        def choose_unless_closed(*seen: np.ndarray) -> np.ndarray:
            if connection.poll():
                raise EOFError
            return choose(*seen)

        return choose_unless_closed

    series = EpisodeSeries(
        environment=job.environment,
        limits=find_episode_limits(job.environment, None, request.max_episode_steps),
        batch_size=choose_batch_size(job.environment, request.first_number),
        num_episodes=request.num_episodes,
        first_seed=first_seed,
        first_number=request.first_number,
        num_numbers=0 if job.environment.has_own_process else in_whole_games(job.environment, MAX_SIMULATORS),
        job_env_steps=policy.env_steps,
    )
    episodes = list(series.play(job.evaluation.actions, choose_for))
    if all(episode.error for episode in episodes):
        raise UserError(episodes[0].error)
    return [(episode.episodic_return, episode.length) for episode in episodes]
