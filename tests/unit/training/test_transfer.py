"""A run that starts from another's policy adapts its normalisation to the new observations."""

import numpy as np
import pytest

from galampi import load_job, train
from galampi.policies.stored_policy import find_policy

STATISTICS = slice(-9, -6)
"""Offset and moments of the observation in the parameters; those of the rewards follow."""


def job(env_steps, **kwargs):
    environment = {"id": "support.long_run_envs:Gust", "num_envs": 8, "own_process": False, "kwargs": kwargs}
    return load_job(None, {"environment": environment, "learner.preset": "a2c", "total_env_steps": env_steps})


@pytest.fixture(scope="module")
def origin(tmp_path_factory):
    return train(job(5000), tmp_path_factory.mktemp("origin") / "run", quiet=True)[0]


@pytest.mark.parametrize(
    ("offset", "unit", "is_named"),
    [(0, 1, False), (0.5, 1, False), (2, 1, True), (100, 1, True), (0, 1e3, True), (0, 3e-3, True)],
)
def test_observations_are_normalised_after_a_few_updates(tmp_path, caplog, origin, offset, unit, is_named):
    out, _ = train(job(1000, offset=offset, unit=unit), tmp_path / "run", origin=origin, quiet=True)
    offsets, first, second = find_policy(out).z[STATISTICS]
    # The wind is uniform in [0, 1].
    assert offsets + first == pytest.approx(offset + unit / 2, abs=0.1 * unit)
    assert np.sqrt(second - first**2) == pytest.approx(unit / np.sqrt(12), rel=0.25)
    assert ("observation[0]: far from the values" in caplog.text) == is_named
