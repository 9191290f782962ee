"""A learner with the simulators of a job, in one process."""

import dataclasses

import gymnasium as gym
import numpy as np
import torch

from galampi.algorithms.on_policy.advantages import estimate_advantages, prepare_rewards
from galampi.algorithms.on_policy.gradient import Gradient
from galampi.algorithms.on_policy.learner import OnPolicyLearner
from galampi.algorithms.on_policy.minibatches import Minibatch
from galampi.environments import make_simulators
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.fast_paths.choose import FastPaths
from galampi.job import Job, NetworkSettings, import_modules
from galampi.learning.flat_vector import FlatVector
from galampi.learning.learner import Context
from galampi.learning.normalization.running import Normalization
from galampi.learning.policy import PLAIN, TrainablePolicy, make_network
from galampi.learning.rollouts.collector import RolloutCollector
from galampi.learning.rollouts.rollout import flatten_steps


def on_policy_learner(job, *spaces, total_simulators, is_fast=True, **context):
    """Return the learner of A2C and PPO for the spaces of observations and actions."""
    context.setdefault("backend", FastPaths() if is_fast else PLAIN)
    return OnPolicyLearner(job, Context(spaces, num_simulators=total_simulators, **context))


def start_learner(job, **arguments):
    import_modules(job)
    simulators = make_simulators(job.environment, seed=1, num_threads=1, life_ends_return="auto")
    spaces = simulators.single_observation_space, simulators.single_action_space
    defaults = {"total_simulators": 16, "seed": 1, "action_seed": 1, "device": "cpu", "precision": "float32"}
    learner = on_policy_learner(job, *spaces, **defaults | arguments)
    return learner, RolloutCollector(job, simulators, learner.policy, learner.bonus, info_keys=learner.info_keys)


def learn(learner, collector, num_updates=1, learning_rate=1e-3):
    """Take the steps of some updates; return the losses of each step."""
    losses = []
    for _ in range(num_updates):
        for batch in learner.minibatches(collector.collect()[0]):
            losses.append(learner.compute_gradient(batch))
            learner.apply_gradient(learning_rate)
            learner.refresh()
    return losses


def rewards_for(learner, rollout):
    """Return the rewards of a rollout as a learner takes them."""
    return prepare_rewards(rollout, learner.policy.job, learner.policy.normalization)


def advantages_for(learner, rollout):
    """Return the advantages and the returns of a rollout."""
    results = rollout.values[:-1], rollout.next_values, rollout.terminated, rollout.truncated, rollout.valid
    return estimate_advantages(learner.policy.job.learner, rewards_for(learner, rollout), *results)


def normalization_for(num_observed, **settings):
    """Return a normalisation of only what the learner's settings name, with its state and its gradient."""
    job = Job(learner={"normalize_observations": False, "normalize_returns": False, "center_rewards": False} | settings)
    normalization = Normalization(job, Encoding(gym.spaces.Box(-np.inf, np.inf, (num_observed,))))
    normalization.attach(vector := FlatVector(normalization.sizes), np.asarray)
    return normalization, vector.values("statistics"), vector.gradient("statistics")


def policy_for(observation_space, action_space, *, precision="float32", seed=1, is_fast=True, **network):
    """Return a policy without normalisation."""
    job = Job(network=NetworkSettings(**network), learner={"center_images": False, "normalize_returns": False})
    made = make_network(job, observation_space, action_space, seed)
    return TrainablePolicy(job, made, precision=precision, backend=FastPaths() if is_fast else PLAIN)


def forward(policy, observations, memory=None):
    """Return the outputs and values of acting, as tensors."""
    activations = policy.trunk.new_activations(len(observations))
    policy.encode(observations, activations[0])
    return tuple(map(torch.from_numpy, policy.forward(activations, memory)))


def gradient_of_loss(policy, observations, loss_of, memory=None):
    """Return the gradient [P] of a loss of outputs, values and `log_std`, through the policy's own pass."""
    network, trunk = policy.network, policy.trunk
    activations = trunk.new_activations(len(observations))
    policy.encode(observations, activations[0])
    trunk.prepare_gradient(activations)
    policy.vector.gradient("policy")[:] = 0
    traced = trunk.trace(activations)
    loss = loss_of(*network.heads(network.remember(traced, memory)[0]), network.distribution.log_std)
    minibatch = Minibatch._make([None] * len(Minibatch._fields))._replace(activations=activations)
    Gradient(policy, None).backpropagate(loss, minibatch, traced)
    return torch.tensor(policy.vector.gradient("policy"))


def blocks_of(policy):
    """Return a copy of each parameter as the flat vector holds it: convolutions with their channels last."""
    views = (policy.vector.views[each] for each in policy.network.parameters())
    return [(each if each.is_contiguous() else each.movedim(1, -1)).clone() for each in views]


def seen_by(learner, rollout):
    """Return a rollout with the activations and values of a learner's parameters."""
    memory = rollout.memory.copy(len(rollout.values)) if rollout.memory is not None else None
    activations = [*map(flatten_steps, rollout.activations)]
    if not activations:
        activations = learner.policy.trunk.new_activations(rollout.values.size)
        learner.policy.encode(flatten_steps(rollout.observations), activations[0])
    _, values = learner.policy.forward(activations, memory)
    return dataclasses.replace(rollout, values=values.reshape(rollout.values.shape))


def log_std_of(learner):
    """Return the log standard deviations of the default distribution, as a view of the flat vector."""
    return learner.policy.network.distribution.log_std.detach().numpy()


def sampler_for(action_space, *, is_fast=True, log_std=(), scale_actions=True):
    """Return the sampler of the default distribution, and the network that holds it."""
    job = Job(network=NetworkSettings(hidden_sizes=()), environment={"scale_actions": scale_actions})
    network = make_network(job, gym.spaces.Discrete(2), action_space, 0)
    sampler = TrainablePolicy(job, network, backend=FastPaths() if is_fast else PLAIN).sampler
    if len(log_std):
        network.distribution.log_std.data[:] = torch.tensor(log_std)
    return sampler, network


def draw(sampler, outputs, num_rows, masks=None):
    """Return samples for outputs [num_rows, n] or [n]."""
    sampler.begin(1, num_rows)
    return sampler.draw(0, np.array(np.broadcast_to(outputs, (num_rows, np.shape(outputs)[-1])), "f", order="C"), masks)
