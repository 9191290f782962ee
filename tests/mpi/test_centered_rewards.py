"""All ranks subtract the same mean reward."""

import pytest

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


@pytest.mark.mpi(ranks=2)
def test_constant_and_factor_change_no_policy_under_any_method(comm, tmp_path) -> None:
    import numpy as np

    from galampi import load_job, load_policy, train

    def actions(method, factor, constant):
        wrapper = {"wrapper": "support.scaled_envs:ShiftedRewards", "kwargs": {"factor": factor, "constant": constant}}
        environment = {"id": "Pendulum-v1", "num_envs": 2, "wrappers": [wrapper], "own_process": False}
        job = {"environment": environment, "gossip": {"method": method, "repeatable": True}, "learner.preset": "a2c"}
        out = comm.bcast(tmp_path / f"{method}{constant}")
        train(load_job(None, job | {"total_env_steps": 600}), out, quiet=True)
        train(load_job(None, job | {"total_env_steps": 1200}), out, quiet=True, resume="yes")
        return load_policy(out, rank=comm.rank)(np.eye(3, dtype=np.float32))

    for method in ("push-sum", "gala", "allreduce", "none"):
        plain = actions(method, 1, 0)
        np.testing.assert_allclose(actions(method, 1e-3, -100), plain, atol=0.01 * np.abs(plain).max())
