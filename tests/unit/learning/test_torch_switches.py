"""Learning under the process-wide switches of torch that a user's code may set."""

from contextlib import contextmanager
from functools import partial

import numpy as np
import pytest
import torch
from gymnasium.envs.classic_control import CartPoleEnv
from support.algorithms import ALL_OWN
from support.learners import start_learner

from galampi.job import parse_job
from galampi.policies.actor import Actor


@contextmanager
def setting(set_value, value, default):
    set_value(value)
    try:
        yield
    finally:
        set_value(default)


SWITCHES = {
    "float64": partial(setting, torch.set_default_dtype, torch.float64, torch.float32),
    "bfloat16": partial(setting, torch.set_default_dtype, torch.bfloat16, torch.float32),
    "device": partial(setting, torch.set_default_device, "meta", None),
    "no_grad": torch.no_grad,
    "inference": torch.inference_mode,
    "autocast": partial(torch.autocast, "cpu"),
    "deterministic": partial(setting, torch.use_deterministic_algorithms, True, False),
    "anomaly": partial(setting, torch.set_anomaly_enabled, True, False),
}


def probe():
    product = torch.ones(1, 1, requires_grad=True) @ torch.ones(1, 1)
    return product.dtype, product.device, product.requires_grad, product.is_inference()


def learn(kind):
    settings = {"environment.id": "CartPole-v1", "environment.num_envs": "2", "environment.vectorization": "sync"}
    settings |= {"learner.preset": "ppo", "learner.rollout_length": "8", "learner.num_epochs": "2"}
    settings |= {"environment.wrappers": '["gymnasium.wrappers:RecordEpisodeStatistics"]'}
    learner, collector = start_learner(parse_job("", "test", settings | kind))
    for _ in range(2):
        for batch in learner.minibatches(collector.collect()[0]):
            learner.compute_gradient(batch)
            learner.apply_gradient(1e-3)
            learner.refresh()
    learner.load_state(learner.state())
    actions = Actor(learner.policy, 9, is_greedy=False)(np.ones((9, 4), np.float32))
    return np.concatenate([learner.z, actions, learner.policy.network.value.weight.detach().numpy()[0]])


@pytest.mark.more
@pytest.mark.parametrize(
    "kind", [{}, {"network.recurrent": "gru"}, {"network.kind": "support.scaled_envs:network"}, ALL_OWN]
)
@pytest.mark.parametrize("name", SWITCHES)
def test_switch_holds_for_the_user_and_not_for_the_learner(name, kind, monkeypatch):
    expected, seen, step = learn(kind), set(), CartPoleEnv.step
    monkeypatch.setattr(CartPoleEnv, "step", lambda self, action: seen.add(probe()) or step(self, action))
    with SWITCHES[name]():
        before = probe()
        found = learn(kind)
        assert seen == {before} == {probe()}
    np.testing.assert_array_equal(found, expected)
