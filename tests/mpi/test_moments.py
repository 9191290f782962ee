"""Normalisation moments that ranks average with the parameters."""

import time

import numpy as np
import pytest
from support.limits import DEADLOCK_S

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]

NUM_UPDATES = 1000


@pytest.mark.mpi(ranks=3, timeout=DEADLOCK_S)
@pytest.mark.parametrize(
    "method", ["push-sum", *(pytest.param(method, marks=pytest.mark.slow) for method in ("gala", "allreduce"))]
)
def test_ranks_agree_on_the_moments_of_all_data(comm, method) -> None:
    """Rank r observes mean 1000 + 4 r and standard deviation 1; the pooled deviation is larger."""
    import gymnasium as gym
    from support.learners import on_policy_learner

    from galampi.gossip import Gossip, Mailboxes, PushSum
    from galampi.gossip.allreduce import AllReduce
    from galampi.gossip.averaging import UniformAverage
    from galampi.gossip.topology import edgeless, exponential
    from galampi.job import load_job

    num_rows = 32
    job = load_job(None, {"environment.id": "CartPole-v1", "learner.normalize_observations": "true"})
    space = gym.spaces.Box(-np.inf, np.inf, (2,), np.float32)
    learner = on_policy_learner(
        job, space, gym.spaces.Discrete(2), total_simulators=8, seed=1, action_seed=1, device="cpu", precision="float32"
    )
    rng = np.random.default_rng(comm.rank)

    def rows() -> np.ndarray:
        return rng.normal(1000 + 4 * comm.rank, 1, (num_rows, 2)).astype(np.float32)

    normalization = learner.policy.normalization
    normalization.initialize(rows())
    moments = learner.z[learner.parameters.size :]
    comm.Bcast(moments, root=0)
    allreduce = AllReduce(comm)
    mailboxes = Mailboxes(
        comm, (edgeless if method in ("allreduce", "none") else exponential)(comm.size), learner.z.size
    )
    gossip = Gossip(mailboxes, UniformAverage() if method == "gala" else PushSum())
    comm.Barrier()
    num_updates = 0
    while not (mailboxes.stop_announced or (method == "allreduce" and num_updates == NUM_UPDATES)):
        # Simulate the time of a rollout. Otherwise the first rank would finish before the last rank starts.
        time.sleep(1e-3)
        normalization.accumulate(rows())
        learner.gradient[:] = 0
        normalization.write_gradient()
        if method == "allreduce":
            allreduce.average(learner.gradient, num_rows, 0, stop=False)
        scale = gossip.before_step(learner.z)
        normalization.step(scale)
        gossip.after_step(learner.z)
        num_updates += 1
        if method != "allreduce" and num_updates == NUM_UPDATES:
            mailboxes.announce_stop()
    gossip.drain(learner.z)
    mailboxes.free()
    normalization.refresh()
    deviation = normalization.observations.std[0]
    weights = np.array(comm.allgather(gossip.mixing.weight))
    moments[:] = weights @ np.stack(comm.allgather(moments)) / comm.size
    normalization.refresh()

    # Ranks differ in speed, so weight each rank by its number of updates.
    counts = np.array(comm.allgather(num_updates))
    expected = np.average(4 * np.arange(comm.size), weights=counts)
    expected_deviation = np.sqrt(1 + np.average((4 * np.arange(comm.size) - expected) ** 2, weights=counts))
    found, found_deviation = normalization.observations.mean[0] - 1000, normalization.observations.std[0]
    print(f"{counts} updates: mean {found}, expected {expected}; {found_deviation}, expected {expected_deviation}")
    if method == "allreduce":
        assert len(set(comm.allgather(deviation))) == 1
    tolerance = 0.01 if method == "allreduce" else 0.1
    assert abs(found - expected) < tolerance * expected_deviation
    assert abs(found_deviation - expected_deviation) < tolerance * expected_deviation
    # A rank's deviation differs from the pooled one by its last steps and messages. Without gossip it would be 1.
    assert abs(deviation - expected_deviation) < 0.5 * (expected_deviation - 1)
