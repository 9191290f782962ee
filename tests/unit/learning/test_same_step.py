"""Rollouts of vector environments that reset in the step that ends an episode."""

import numpy as np
import pytest
from support.learners import advantages_for, on_policy_learner

from galampi.environments import make_simulators
from galampi.job import load_job
from galampi.learning.rollouts.collector import RolloutCollector


def collect(name, kwargs, recurrent):
    """Return values and advantages of each simulator's env steps, and the lengths of episodes."""
    environment = {"id": f"support.vector_envs:{name}", "num_envs": 2, "kwargs": kwargs}
    learning = {"preset": "a2c", "rollout_length": 12, "normalize_returns": False, "gae_lambda": 0.9}
    job = load_job(None, {"environment": environment, "learner": learning, "network.recurrent": recurrent})
    simulators = make_simulators(job.environment, seed=0, num_threads=1, life_ends_return=False)
    spaces = simulators.single_observation_space, simulators.single_action_space
    learner = on_policy_learner(
        job, *spaces, total_simulators=2, seed=1, action_seed=1, device="cpu", precision="float32"
    )
    # Without rewards the advantages do not depend on the actions.
    advance = simulators._advance
    simulators._advance = lambda actions: advance(0 * actions)
    rollout, episodes = RolloutCollector(job, simulators, learner.policy).collect()
    advantages, _ = advantages_for(learner, rollout)
    assert rollout.terminated.any() == kwargs.get("terminates", False)
    rows = [np.stack([rollout.values[:-1, i], advantages[:, i]], 1)[rollout.valid[:, i]] for i in range(2)]
    return rows, [episode.length for episode in episodes]


@pytest.mark.parametrize("recurrent", ["none", "gru", "lstm"])
@pytest.mark.parametrize(
    ("name", "mode", "kwargs"),
    [
        ("Counters", "SameStep", {}),
        ("SyncCounters", "Disabled", {}),
        ("SyncCounters", "SameStep", {"terminates": True}),
    ],
)
def test_no_step_is_lost_and_advantages_are_those_of_next_step(name, mode, kwargs, recurrent):
    rows, lengths = collect(name, {"mode": mode, **kwargs}, recurrent)
    expected, _ = collect(name, {"mode": "NextStep", **kwargs}, recurrent)
    assert sorted(lengths) == [2] * 6 + [3] * 4
    for own, theirs in zip(rows, expected, strict=True):
        assert len(own) == 12 and theirs.any()
        np.testing.assert_allclose(own[:6], theirs[:6], atol=1e-4 * np.abs(theirs).max())
