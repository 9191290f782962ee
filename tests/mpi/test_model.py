"""The model learner on several ranks."""

import pytest

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


@pytest.mark.mpi(ranks=2)
def test_every_method_learns_and_repeatable_runs_are_bit_equal(comm, tmp_path):
    import numpy as np
    from support.model_envs import heater_job, mean_return, timid

    from galampi import load_job, load_policy, train
    from galampi.results.checkpoint import load_checkpoint

    def run(name, **changes):
        job = load_job(None, heater_job(gossip__repeatable=True, **changes))
        out, _ = train(job, comm.bcast(tmp_path / name), quiet=True)
        assert mean_return(load_policy(out, rank=comm.rank)) > 0.35 * mean_return(timid), name
        return load_checkpoint(out / f"checkpoint/rank-{comm.rank:04d}.h5")["learner"]

    np.testing.assert_array_equal(run("first")["z"], run("second")["z"])
    run("gala", gossip__method="gala")
    state = run("allreduce", gossip__method="allreduce")
    for name in sorted(state.keys() - {"forecasts"}):
        np.testing.assert_array_equal(state[name], comm.bcast(state[name]), name)
