"""Outcome of a job."""

from types import SimpleNamespace

import numpy as np
import pytest

pytestmark = pytest.mark.more


@pytest.mark.slow(ranks=[1])
@pytest.mark.mpi(ranks=[1, 3])
def test_outcome_is_gathered_from_all_ranks(comm) -> None:
    from galampi.training.output.final_summary import compute_outcome

    class CountingComm:
        """A communicator that counts calls of `allgather` and `alltoall`."""

        def __init__(self) -> None:
            self.num_to_all = 0

        def __getattr__(self, name):
            self.num_to_all += name in ("allgather", "alltoall")
            return getattr(comm, name)

    weights, env_steps, moved = [0.5, 1.0, 1.5], [100, 250, 300], [8.0, 9.0, 10.0]
    size, number, counted = comm.size, comm.rank, CountingComm()
    z = np.array([3.0 * number, 1.0], np.float32)
    # An update has two optimizer steps.
    mixing = SimpleNamespace(weight=weights[number], moved=2 * moved[number])
    rank = SimpleNamespace(
        comm=counted,
        start=SimpleNamespace(time_s=0.0, env_steps=10 * size + 7, retired_env_steps=7),
        exchange=SimpleNamespace(gossip=SimpleNamespace(mixing=mixing)),
        job=SimpleNamespace(max_time_s=0.0, total_env_steps=10_000),
        counters=SimpleNamespace(
            env_steps=env_steps[number],
            num_optimizer_steps=20 * (number + 1),
            message_counts={"sent": 11 * (number + 1)},
        ),
        failure="",
        scoring=SimpleNamespace(has_reached_goal=False),
        signals=SimpleNamespace(caught=None),
    )
    # Elapsed times can differ: without exchange, a rank may already have finished before a resume.
    outcome = compute_outcome(rank, z, elapsed_s=2.0 if number == size - 1 else 1e-3)

    assert outcome.env_steps == sum(env_steps[:size]) + 7
    assert outcome.steps_per_s == (sum(env_steps[:size]) - 10 * size) / 2
    assert outcome.messages == 11 * sum(range(1, size + 1))
    assert outcome.weights == (0.5, weights[size - 1], sum(weights[:size]))
    assert outcome.effective_step == pytest.approx(
        np.dot(weights[:size], moved[:size]) / (10 * sum(range(1, size + 1)))
    )
    assert outcome.distance == pytest.approx(3 * (size - 1) / 2)
    assert outcome.status == "stopped"
    assert {*comm.allgather(repr(outcome))} == {repr(outcome)}
    assert counted.num_to_all == 0

    if number == size - 1:
        rank.failure, rank.signals.caught = "the solver broke", SimpleNamespace(name="SIGTERM")
    outcome = compute_outcome(rank, z, elapsed_s=1.0)
    assert (outcome.status, outcome.failure, outcome.signal) == ("failed", "the solver broke", "SIGTERM")
