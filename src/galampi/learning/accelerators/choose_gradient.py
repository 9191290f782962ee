"""Chooses between autograd and the gradient derived by hand. This needs a policy, which `choose` helps to build."""

import numpy as np
import torch
from torch import nn

from galampi.errors import UserError
from galampi.learning.accelerators.choose import NUM_ROWS, agree, is_plain, random_choices
from galampi.learning.accelerators.loss import CompiledGradient
from galampi.learning.accelerators.sampler import CompiledSampler, masked
from galampi.learning.on_policy.losses.gradient import Gradient
from galampi.learning.on_policy.losses.minibatches import Minibatch


def choose_gradient(definition: Gradient) -> Gradient | CompiledGradient:
    """Return the object that computes gradients: `CompiledGradient` if it has the objective's terms and gradients."""
    policy, network = definition.policy, definition.policy.network
    has_plain_heads = all(type(each) is nn.Linear and is_plain(each) for each in (network.policy, network.value))
    is_default = not policy.job.learner.objective and not list(definition.objective.parameters())
    if not (is_default and has_plain_heads and isinstance(policy.sampler, CompiledSampler)):
        return definition
    compiled = CompiledGradient(definition, policy.sampler)
    outputs, masks, samples = random_choices(network, CompiledSampler(network, torch.Generator().manual_seed(0)))
    values, advantages, target, noise = np.random.default_rng(1).standard_normal((4, NUM_ROWS), np.float32)
    old_log_prob = policy.sampler.likelihood(masked(outputs, masks), samples)[0] + noise if policy.job.is_ppo else None
    rows, valid = np.arange(NUM_ROWS), (np.arange(NUM_ROWS) > 0).astype(np.float32)
    arrays = rows, samples, advantages, target, target - advantages, valid, masks, old_log_prob
    arguments = Minibatch._make([*arrays, [], None, None]), advantages, 0.3
    gradients, losses = compiled.differentiate(*arguments, outputs, values)
    features = torch.ones(NUM_ROWS, network.policy.in_features)
    leaves = [each.requires_grad_() for each in (torch.tensor(outputs), torch.tensor(values), features)]
    try:
        with torch.enable_grad():
            loss, terms = definition.evaluate(*arguments, *leaves)
    except UserError:  # A changed objective may read observations, which this minibatch lacks.
        return definition
    expected = torch.autograd.grad(loss, [*leaves, *network.distribution.parameters()], materialize_grads=True)
    found = [*gradients[:2], np.zeros(features.shape), gradients[2], *map(np.asarray, losses[:-1])]
    agrees = not terms.terms and agree("objective", found, [*expected, *map(torch.tensor, terms[:-1])])
    return compiled if agrees else definition
