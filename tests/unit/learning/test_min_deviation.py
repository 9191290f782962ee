"""The standard deviation of continuous actions stays larger than the steps of their means."""

import numpy as np
import pytest
from support.learners import start_learner

from galampi.job import parse_job


@pytest.mark.parametrize(
    ("learning_rate", "before", "after"),
    [(0.01, 0.001, 0.05), (0.001, 0.02, 0.02), (0.0, 1e-4, 1e-4), (0.5, 0.01, 1.0)],
)
def test_optimizer_step_keeps_deviation_above_five_learning_rates(learning_rate, before, after):
    learner, _ = start_learner(parse_job("", "test", {"environment.id": "Pendulum-v1", "environment.num_envs": "1"}))
    learner.policy.log_std[:] = np.log(before)
    learner.apply_gradient(learning_rate)  # The gradient is 0.
    np.testing.assert_allclose(np.exp(learner.policy.log_std), after, rtol=1e-5)
