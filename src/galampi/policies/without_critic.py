"""Removes the value network of an asymmetric actor-critic, so that the policy runs without `network.critic_keys`."""

import json
from dataclasses import replace
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments.spaces.observation_encoding import is_within
from galampi.environments.spaces.part_names import stand_in_space
from galampi.learning.networks.user_network import Constants
from galampi.policies.actor import make_policy
from galampi.policies.stored_policy import StoredPolicy


def without_critic(stored: StoredPolicy, action_space: gym.Space[Any]) -> StoredPolicy:
    """Return the same policy for observations without `network.critic_keys`; it predicts a value of 0."""
    job, keys = stored.job, stored.job.network.critic_keys
    if not keys:
        return stored
    policy = make_policy(replace(stored, constants=None), stand_in_space(stored.parts), action_space, 0)
    network, columns = policy.network, policy.network.policy_columns
    assert columns is not None
    parameters = list(network.parameters())
    values = dict(zip(parameters, np.split(stored.z, np.cumsum([each.numel() for each in parameters])), strict=False))
    cells = [] if network.recurrence is None else [network.recurrence.cells[0]]
    before, after = (
        [values[each] for module in modules for each in module.parameters()]
        for modules in ([network.trunks[0], *cells, network.policy], [network.distribution])
    )
    value_head = np.zeros(network.policy.in_features + 1, np.float32)
    # A setting that is true is refused if it finds nothing to normalise, as when only the critic had such values.
    learner = {
        "normalize_observations": job.learner.normalize_observations and "auto",
        "center_images": any(image.start in columns for image in policy.normalization.images),
    }
    changes = {
        "network": job.network.model_copy(update={"critic_keys": (), "separate": False}),
        "learner": job.learner.model_copy(update=learner),
    }
    parts = json.loads(stored.parts)
    parts["observation"] = {name: form for name, form in parts["observation"].items() if not is_within(name, keys)}
    num_constants = len(Constants(network.trunks[0]).to_bytes())
    return replace(
        stored,
        job=job.model_copy(update=changes),
        z=np.concatenate([*before, value_head, *after, policy.normalization.state_for_columns(columns)]),
        constants=None if stored.constants is None else stored.constants[:num_constants],
        parts=json.dumps(parts),
    )
