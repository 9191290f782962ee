"""Recurrent policies: gradient through time, hidden states, and learning."""

from pathlib import Path

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.learners import blocks_of, forward, gradient_of_loss, policy_for, start_learner

from galampi.job import parse_job
from galampi.learning.networks.recurrence import Memory
from galampi.learning.rollouts.rollout import flatten_steps
from galampi.policies.onnx_graphs import EncodedGraph

JOBS = Path(__file__).parents[3] / "jobs"
BYTES = gym.spaces.Box(0, 255, (3,), np.uint8)
KINDS = ["gru", "lstm"]


def loss_of(outputs, values, free):
    rows = torch.arange(1.0, len(values) + 1)
    return (rows * outputs.square().sum(-1)).sum() + (rows * (values - 1).square()).sum()


def make_policy(kind, hidden_sizes):
    settings = {"separate": False, "recurrent": kind, "recurrent_size": 6, "hidden_sizes": hidden_sizes}
    policy = policy_for(BYTES, gym.spaces.Discrete(2), **settings)
    # Biases start at 0, which would hide a bias added in the wrong place.
    policy.z += 0.1 * np.random.default_rng(0).normal(size=policy.z.size).astype(np.float32)
    policy.refresh()
    return policy


def reference_step(kind, x, state, w_x, w_h, b_x, b_h):
    """Compute one GRU or LSTM step directly from its equations."""
    size = w_h.shape[1]
    from_x, from_h = x @ w_x.T + b_x, state[:, :size] @ w_h.T + b_h
    if kind == "gru":
        r, u = (torch.sigmoid(from_x[:, k * size :][:, :size] + from_h[:, k * size :][:, :size]) for k in (0, 1))
        n = torch.tanh(from_x[:, 2 * size :] + r * from_h[:, 2 * size :])
        return (1 - u) * n + u * state
    i, f, g, o = (from_x + from_h).chunk(4, 1)
    c = torch.sigmoid(f) * state[:, size:] + torch.sigmoid(i) * torch.tanh(g)
    return torch.cat([torch.sigmoid(o) * torch.tanh(c), c], 1)


@pytest.mark.parametrize("hidden_sizes", [(5,), ()])
@pytest.mark.parametrize("kind", KINDS)
def test_recurrent_gradient_matches_the_unrolled_sequence(kind, hidden_sizes):
    policy = make_policy(kind, hidden_sizes)
    num_steps, num_envs = 7, 4
    rng = np.random.default_rng(0)
    observations = rng.integers(0, 256, (num_steps * num_envs, 3), np.uint8)
    keeps = torch.from_numpy(rng.random((num_steps, num_envs)) > 0.3)
    start = torch.randn(num_envs, policy.network.recurrence.state_size, generator=torch.Generator().manual_seed(0))
    memory = Memory(start.clone(), keeps)
    outputs, values = forward(policy, observations, memory)
    found = gradient_of_loss(policy, observations, loss_of, Memory(start, keeps))

    blocks = [block.requires_grad_() for block in blocks_of(policy)]
    *trunk, w_x, w_h, b_x, b_h, w_p, b_p, w_v, b_v, _ = blocks
    x = torch.from_numpy(observations) / 255
    if trunk:
        x = torch.tanh(x @ trunk[0].T + trunk[1])
    state, hidden = start, []
    for t in range(num_steps):
        state = torch.stack([row if keep else torch.zeros_like(row) for row, keep in zip(state, keeps[t], strict=True)])
        state = reference_step(kind, x[t * num_envs : (t + 1) * num_envs], state, w_x, w_h, b_x, b_h)
        hidden.append(state[:, :6])
    h = torch.cat(hidden)
    expected = h @ w_p.T + b_p, (h @ w_v.T + b_v).squeeze(-1)
    torch.testing.assert_close(outputs, expected[0].detach())
    torch.testing.assert_close(values, expected[1].detach())
    torch.testing.assert_close(memory.state, state.detach())
    wanted = torch.autograd.grad(loss_of(*expected, None), blocks, allow_unused=True, materialize_grads=True)
    wanted = torch.cat([gradient.flatten() for gradient in wanted])
    torch.testing.assert_close(found, wanted, rtol=0, atol=1e-5 * wanted.abs().max().item())


@pytest.mark.parametrize("kind", KINDS)
def test_exported_graph_has_the_same_recurrent_state(kind):
    policy = make_policy(kind, (5,))
    observations = np.random.default_rng(0).integers(0, 256, (4, 3), np.uint8)
    activations = policy.trunk.new_activations(4)
    policy.trunk.encode(observations, activations[0])
    memory = policy.network.recurrence.new_memory(4)
    plain, state = EncodedGraph(policy), memory.state
    for _ in range(3):
        outputs, values = map(torch.from_numpy, policy.forward(activations, memory))
        found = plain(torch.from_numpy(observations) / 255, state)
        state = found[2]
    torch.testing.assert_close(found[0].detach(), outputs)
    torch.testing.assert_close(found[1].detach().squeeze(-1), values)
    torch.testing.assert_close(state.detach(), memory.state)


@pytest.mark.more
@pytest.mark.parametrize("environment_id", ["CartPole-v1", "ALE/Breakout-v5"])
@pytest.mark.parametrize("kind", KINDS)
def test_recurrent_state_is_kept_between_rollouts_and_reset_between_episodes(kind, environment_id):
    settings = {
        "environment.id": environment_id,
        "environment.num_envs": "3",
        "learner.rollout_length": "16",
        "network.recurrent": kind,
        "network.recurrent_size": "8",
    }
    learner, collector = start_learner(parse_job("", "test", settings))
    policy = learner.policy
    state = torch.zeros(3, policy.network.recurrence.state_size)
    begins_anew = np.zeros(3, bool)
    last_values = None
    num_begun = 0
    for _ in range(8):
        rollout, _ = collector.collect()
        if last_values is not None:
            # A rollout starts with the previous rollout's last observation and hidden state.
            np.testing.assert_allclose(rollout.values[0], last_values, rtol=0, atol=1e-5)
        for t in range(16):
            state[torch.from_numpy(begins_anew)] = 0
            memory = Memory(state, torch.ones(1, 3, dtype=torch.bool))
            _, values = policy.forward([layer[t] for layer in rollout.activations], memory)
            np.testing.assert_allclose(values, rollout.values[t], rtol=0, atol=1e-5)
            state = memory.state
            # The hidden state is cleared after a reset row and after a lost life.
            begins_anew = ~rollout.valid[t] | rollout.terminated[t]
            num_begun += begins_anew.sum()
        last_values = rollout.values[-1].copy()
        # A fresh forward pass over the whole rollout reproduces the stored values.
        rows = [flatten_steps(layer) for layer in rollout.activations]
        fresh = policy.forward(rows, rollout.memory.copy(17))[1]
        np.testing.assert_allclose(fresh.reshape(17, 3), rollout.values, rtol=0, atol=1e-5)
        learner.compute_gradient(next(learner.minibatches(rollout)))
    assert num_begun > 3 or environment_id != "CartPole-v1"


def train(job, num_updates):
    learner, collector = start_learner(job)
    returns = []
    for _ in range(num_updates):
        rollout, episodes = collector.collect()
        returns += [episode.episodic_return for episode in episodes]
        learner.compute_gradient(next(learner.minibatches(rollout)))
        learner.apply_gradient(learner.learning_rate(0))
        learner.refresh()
    return np.mean(returns[-300:])


@pytest.mark.more
@pytest.mark.parametrize(
    ("kind", "learns"), [("gru", True), pytest.param("lstm", True, marks=pytest.mark.slow), ("none", False)]
)
def test_recurrent_policy_learns_recall(kind, learns, monkeypatch):
    monkeypatch.syspath_prepend(JOBS)
    settings = {"network.recurrent": kind, "network.recurrent_size": "32" if learns else "128"}
    job = parse_job((JOBS / "recall.toml").read_text(), "test", settings)
    mean = train(job, 250)
    assert mean > 0.9 if learns else mean < 0.65
