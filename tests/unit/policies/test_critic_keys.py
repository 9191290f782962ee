"""A critic that sees more than the policy."""

from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
from support.learners import on_policy_learner
from support.privileged_envs import Privileged

from galampi.environments import make_simulators
from galampi.errors import UserError
from galampi.job import parse_job
from galampi.learning.rollouts.collector import RolloutCollector
from galampi.policies.actor import Actor
from galampi.policies.export import export_onnx
from galampi.policies.load_policy import Policy
from galampi.policies.stored_policy import StoredPolicy


def train(num_updates, kwargs=None, **settings):
    """Return a learner, its simulators' encoding, and its stored policy."""
    environment = {"environment.id": "support.privileged_envs:Privileged", "environment.kwargs": kwargs or {}}
    common = {"environment.num_envs": 4, "network.critic_keys": ["state"], "learner.preset": "ppo"}
    job = parse_job("", "test", environment | common | {"learner.rollout_length": 16} | settings)
    with closing(make_simulators(job.environment, seed=0, num_threads=1, life_ends_return=False)) as simulators:
        spaces = simulators.single_observation_space, simulators.single_action_space
        learner = on_policy_learner(
            job, *spaces, total_simulators=4, seed=0, action_seed=0, device="cpu", precision="float32"
        )
        collector = RolloutCollector(job, simulators, learner.policy)
        for _ in range(num_updates):
            for batch in learner.minibatches(collector.collect()[0]):
                learner.compute_gradient(batch)
                learner.apply_gradient(1e-3)
                learner.refresh()
    learner.policy.normalization.refresh()
    stored = StoredPolicy(job, learner.z.copy(), "mean", (1,), 1, constants=learner.constants)
    return learner, simulators.encoding, replace(stored, parts=simulators.parts)


def test_critic_learns_from_its_keys():
    assert train(15)[0].statistics()["explained_variance"] > 0.9


@pytest.mark.parametrize(
    ("kwargs", "settings"),
    [
        ({}, {}),
        ({"sensor": "choice"}, {"network.recurrent": "lstm", "network.recurrent_size": 5}),
        ({"sensor": "image"}, {}),
        ({"extra": "image"}, {"learner.normalize_returns": False}),
        ({"sensor": "camera", "extra": "camera"}, {}),
        ({"extra": "camera"}, {"learner.center_images": True}),
        ({"extra": "choice"}, {"network.kind": "support.networks:Trunk"}),
        ({}, {"network.hidden_sizes": []}),
    ],
)
def test_actions_do_not_depend_on_the_keys_and_a_robot_needs_none(kwargs, settings):
    learner, encoding, stored = train(2, kwargs, **settings)
    simulator = Privileged(**kwargs)
    whole = [simulator.reset(seed=seed)[0] for seed in range(4)]
    expected = Actor(learner.policy, 4, is_greedy=True)(encoding.batch(whole))
    assert np.ptp(expected, axis=0).max() > 1e-3
    swapped = [each | {"state": whole[0]["state"]} for each in whole]
    np.testing.assert_array_equal(Actor(learner.policy, 4, is_greedy=True)(encoding.batch(swapped)), expected)
    sensed = {"sensor": np.stack([each["sensor"] for each in whole])}
    for env, observations in ((simulator, whole), (simulator, sensed), (Privileged(**kwargs, robot=True), sensed)):
        np.testing.assert_allclose(Policy(stored, env, greedy=True, seed=0)(observations), expected, atol=1e-6)


@pytest.mark.more
def test_graph_has_no_input_for_the_keys(tmp_path):
    onnxruntime = pytest.importorskip("onnxruntime")
    *_, stored = train(2, **{"network.critic_keys": ["state.secret", "state.extra"]})
    export_onnx(stored, tmp_path / "policy.onnx", is_raw=True)
    sensed = np.float32([[1, 2, 3], [-3, 0, 1]])
    (outputs,) = onnxruntime.InferenceSession(tmp_path / "policy.onnx").run(["outputs"], {"observation.sensor": sensed})
    expected = Policy(stored, Privileged(robot=True), greedy=True, seed=0)({"sensor": sensed})
    np.testing.assert_allclose(outputs, expected, atol=1e-5)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"network.critic_keys": ["secret"]}, "has 'secret'; must be among .*'state.secret'"),
        ({"network.critic_keys": ["sensor", "state"]}, "must leave a key for the policy"),
        ({"network.separate": False}, "needs separate networks"),
        ({"environment.id": "CartPole-v1"}, "the observation is not a Dict"),
    ],
)
def test_wrong_keys_are_refused(settings, message):
    with pytest.raises(UserError, match=message):
        train(0, **settings)
