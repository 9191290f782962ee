"""Wrappers that give the one simulator of each rank the times of `step_times`."""

import os
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import gymnasium as gym
import numpy as np
from mpi4py import MPI
from step_times import durations_s

WORLD = MPI.COMM_WORLD


class Sleep(gym.Wrapper[Any, Any, Any, Any]):
    """Sleeps in each step. Ranks that share cores seem to have one each if they sleep much longer than they compute."""

    def __init__(self, env: gym.Env[Any, Any], times: str, num_env_steps: int, mean_s: float) -> None:
        super().__init__(env)
        self._durations_s = iter(mean_s * durations_s(times, 0, WORLD.size, num_env_steps)[:, WORLD.rank])

    def step(self, action: Any) -> Any:
        """Sleep, then step."""
        time.sleep(next(self._durations_s))
        return self.env.step(action)


class TakeTurns(gym.Wrapper[Any, Any, Any, Any]):
    """Ends the steps of all ranks in the order in which they would end under `Sleep`, but without its time.

    One rank runs at a time, from the end of a step to the start of its next one. So asynchronous gossip gets the
    messages that it would get from very slow simulators. Methods that wait for other ranks would hang.

    `num_env_steps` must be `total_env_steps` of the job or less: a rank that has stopped passes no turn on.
    """

    def __init__(self, env: gym.Env[Any, Any], times: str, num_env_steps: int) -> None:
        super().__init__(env)
        ends = durations_s(times, 0, WORLD.size, num_env_steps).cumsum(0)
        # Steps that end together take a random order, or messages would pass through many ranks at once.
        ties = np.random.default_rng(0).random(ends.size)
        self._turns = _take_turns(np.lexsort((ties, ends.ravel()))[:num_env_steps] % WORLD.size)

    def step(self, action: Any) -> Any:
        """Let the other ranks run until this step has ended."""
        next(self._turns, None)
        return self.env.step(action)


def _take_turns(order: np.ndarray) -> Iterator[None]:
    """Yield at each turn of this rank, and return after the last turn of all. Collective."""
    # Pipes, because a rank that waits in MPI keeps a core busy.
    with tempfile.TemporaryDirectory() as folder:
        os.mkfifo(path := f"{folder}/turn")
        pipes = [os.open(each, os.O_RDWR) for each in WORLD.allgather(path)]
        WORLD.Barrier()
    for turn in np.flatnonzero(order == WORLD.rank):
        if turn:
            os.read(pipes[WORLD.rank], 1)
        is_last = turn == len(order) - 1
        if not is_last:
            yield
        for pipe in pipes if is_last else [pipes[order[turn + 1]]]:
            os.write(pipe, b".")
    os.read(pipes[WORLD.rank], 1)
    for pipe in pipes:
        os.close(pipe)
