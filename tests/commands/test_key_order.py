"""Ranks, resumes and new runs see the parts of a Dict in the order of the policy."""

from pathlib import Path

import h5py
import numpy as np
import pytest
from support.nested_envs import Reach

from galampi.policies.actor import make_policy
from galampi.policies.stored_policy import find_policy

pytestmark = pytest.mark.more

JOB = """
total_env_steps = 400
[environment]
id = "support.nested_envs:Reach"
num_envs = 1
kwargs = { order = "{simulator}" }
"""


def assert_order_is_kept(out):
    """The means of the observations would move if a rank had seen arm and goal in each other's column."""
    policy = make_policy(find_policy(out), Reach().observation_space, Reach.action_space, 0)
    np.testing.assert_allclose(policy.normalization.observations.mean, [-0.5, 0.5], rtol=1e-5)


@pytest.mark.slow
@pytest.mark.one_mpi
def test_training_keeps_the_order_of_keys(galampi, tmp_path) -> None:
    job, first = tmp_path / "job.toml", tmp_path / "first"
    job.write_text(f'modules_folder = "{Path(__file__).parents[1]}"{JOB}')

    def train(out, *arguments, **options):
        code, _, errors = galampi("train", job, "--out", out, *arguments, **options).finish()
        assert code == 0, errors
        assert_order_is_kept(out)

    train(first)
    train(first, "--resume", "--total_env_steps", 1200, env={"REVERSED": "1"})
    train(tmp_path / "second", "--from", first, ranks=None, env={"REVERSED": "1"})
    with h5py.File(first / "job.h5", "r+") as file:
        del file.attrs["environment_parts"]  # As in a run of an earlier release.
    train(tmp_path / "third", "--from", first, "--environment.kwargs", "{order = 1}", ranks=None)
