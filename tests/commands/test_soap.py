"""SOAP on real ranks."""

import numpy as np
import pytest
from support.commands import assert_sound, newest_checkpoint

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


@pytest.mark.parametrize("method", ["push-sum", "allreduce"])
def test_state_survives_a_resume_on_another_number_of_ranks(galampi, small_job, tmp_path, method):
    out = tmp_path / "run"
    options = "--learner.optimizer", "soap", "--gossip.method", method, "--gossip.repeatable", "true"
    assert galampi("train", small_job, *options, "--total_env_steps", 3600, "--out", out).finish()[0] == 0
    first, second = (newest_checkpoint(out, rank)["learner"] for rank in range(2))
    # The last messages give both ranks of push-sum their mean, up to rounding.
    np.testing.assert_allclose(first["z"], second["z"], rtol=0, atol=0 if method == "allreduce" else 1e-6)
    for name in ("soap_bases", "soap_square_avg", "soap_covariances"):
        assert np.array_equal(first[name], second[name]) == (method == "allreduce")
    env_steps = sum(newest_checkpoint(out, rank)["counters"]["env_steps"] for rank in range(2))
    assert galampi("train", "--resume", "--total_env_steps", env_steps + 1, "--out", out, ranks=1).finish()[0] == 0
    assert_sound(out, num_ranks=1, status="finished")
    after = newest_checkpoint(out, 0)["learner"]
    assert after["num_steps"] == pytest.approx(first["num_steps"] + 1, abs=1)
    # A mean of two bases would be no rotation.
    np.testing.assert_array_equal(after["soap_bases"], second["soap_bases"])
    assert (after["soap_square_avg"] >= 0.99 * second["soap_square_avg"]).all()
    mean = (first["soap_covariances"] + second["soap_covariances"]) / 2
    assert np.linalg.norm(after["soap_covariances"] - mean) < 0.05 * np.linalg.norm(mean)
