"""The wrapper of experiments/uneven-steps that orders the env steps of all ranks."""

import time
from pathlib import Path

import gymnasium as gym
import numpy as np
import pytest
from support.limits import DEADLOCK_S


@pytest.mark.more
@pytest.mark.mpi(ranks=3, timeout=DEADLOCK_S)
def test_steps_end_in_the_order_of_their_times_and_then_freely(comm, monkeypatch) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "experiments/uneven-steps")
    from slow_steps import TakeTurns, durations_s

    env, ends_ns = TakeTurns(gym.make("Pendulum-v1"), "slow ranks", 30), []
    env.reset()
    for _ in range(40):
        env.step([0.0])
        ends_ns.append(time.monotonic_ns())
    expected = durations_s("slow ranks", 0, comm.size, 40).cumsum(0).T
    assert np.argsort(comm.allgather(ends_ns), None)[:29].tolist() == np.argsort(expected, None)[:29].tolist()
