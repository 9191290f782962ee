"""Ranks learn from each other: each sees two of four cues, and must know all."""

import pytest

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


@pytest.mark.mpi(ranks=2)
@pytest.mark.parametrize(("preset", "budget"), [("a2c", 32_000), ("ppo", 16_000)])
@pytest.mark.promise
def test_each_rank_learns_the_cues_of_the_other(comm, tmp_path, preset, budget) -> None:
    import numpy as np

    from galampi import load_job, load_policy, train

    def lowest_share_of_hits(name, **gossip):
        environment = {"id": "support.lab_envs:Cues", "kwargs": {"number": "{simulator}"}, "num_envs": 4}
        job = {"environment": environment, "gossip": gossip, "learner.preset": preset, "total_env_steps": budget}
        out, _ = train(load_job(None, job), comm.bcast(tmp_path / name), quiet=True)
        policy = load_policy(out, rank=comm.rank, greedy=False)
        return min(np.mean(policy(np.full(200, cue)) == cue) for cue in range(4))

    asynchronous = lowest_share_of_hits("asynchronous")
    gala = lowest_share_of_hits("gala", method="gala", repeatable=True)
    alone = lowest_share_of_hits("alone", method="none")
    assert min(asynchronous, gala) > 0.95 and alone < 0.25
