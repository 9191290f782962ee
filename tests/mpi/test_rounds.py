"""Several rounds of push-sum in an update, in whole jobs on four ranks."""

import numpy as np
import pytest
from support.limits import DEADLOCK_S

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]

A2C = {"environment.id": "CartPole-v1", "environment.num_envs": 2, "learner.preset": "a2c", "total_env_steps": 1200}

TASKS = {"environment.tasks": [{"name": "a"}, {"name": "b"}], "environment.task_placement": "by-rank"}


def run_job(comm, out, settings):
    from galampi import load_job, open_run, train

    out, outcome = train(load_job(None, A2C | settings), comm.bcast(out), quiet=True)
    assert outcome.status == "finished" and outcome.weights[2] == pytest.approx(comm.size)
    return open_run(out)


@pytest.mark.mpi(ranks=[4], timeout=DEADLOCK_S)
def test_gradient_belongs_to_the_exact_mean_of_ranks_in_step(comm, tmp_path) -> None:
    """Four ranks in step have their mean after two rounds, so their activations must belong to equal parameters."""
    from unittest.mock import patch

    from galampi.algorithms.on_policy.learner import OnPolicyLearner

    seen, statistics, errors, compute_gradient = [], [], [], OnPolicyLearner.compute_gradient

    def spy(learner, batch, fraction_done):
        fresh = [each.copy() for each in batch.activations]
        learner.policy.trunk.forward(fresh)
        errors.append(max(np.abs(new - old).max() for new, old in zip(fresh, batch.activations, strict=True)))
        seen.append(learner.parameters.copy())
        statistics.append(learner.policy.vector.values("statistics").copy())
        return compute_gradient(learner, batch, fraction_done)

    with patch.object(OnPolicyLearner, "compute_gradient", spy):
        run = run_job(comm, tmp_path / "run", {"gossip.repeatable": True})
    assert max(errors) < 1e-6
    of_ranks = np.array(comm.allgather(seen[:20]))
    assert np.abs(of_ranks - of_ranks[0]).max() < 1e-6 < 1e-4 < np.abs(np.diff(of_ranks[0], axis=0)).max()
    np.testing.assert_allclose(statistics[:20], comm.bcast(statistics[:20]), rtol=1e-5, atol=1e-6)

    updates, parameter_bytes = run.ranks[comm.rank].updates, seen[0].nbytes
    assert run.num_rounds == 3 and (np.diff(updates["sent"][:20]) == 3).all()
    # The parameters travel in each round, and RMSprop's mean square in one of three.
    assert 4 * parameter_bytes < np.diff(updates["sent_bytes"])[:18].mean() < 4.1 * parameter_bytes


@pytest.mark.mpi(ranks=[4], timeout=DEADLOCK_S)
def test_rounds_keep_the_weight_and_the_bound_under_other_settings(comm, tmp_path) -> None:
    from galampi.analysis.consensus_bound import bound
    from galampi.job import parse_job

    cases = [
        {"gossip.repeatable": True},
        {"gossip.rounds": 7, "gossip.every": 2, "gossip.repeatable": True},
        {"gossip.rounds": 2, "gossip.repeatable": True, "learner.preset": "ppo", "learner.rollout_length": 16},
        {"gossip.delay_updates": 2, "gossip.message": "int8"},
        {"gossip.peers": "all", "gossip.local": ["value"], **TASKS},
    ]
    for number, settings in enumerate(cases):
        run = run_job(comm, tmp_path / str(number), settings | {"record.sketch_every_s": 1e-3})
        if settings.get("gossip.repeatable") and comm.rank == 0:
            found = bound(run, parse_job(run.job_toml, "job.h5"), distance := run.consensus_distance())
            stacked = np.linalg.norm(distance.to_mean[found.moments], axis=1)
            # Sketches estimate a distance to a few per cent.
            assert (stacked <= 1.15 * found.sharp).all() and (stacked > 0.1 * found.sharp).mean() > 0.5
