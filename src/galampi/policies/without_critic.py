"""Removes the value network of an asymmetric actor-critic, so that the policy runs without `network.critic_keys`."""

import json
from dataclasses import replace
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments.observation_encoding import is_within
from galampi.environments.part_names import stand_in_space
from galampi.learning.networks.actor_critic import split_heads
from galampi.policies.actor import make_learner
from galampi.policies.stored_policy import StoredPolicy


def without_critic(stored: StoredPolicy, action_space: gym.Space[Any]) -> StoredPolicy:
    """Return the same policy for observations without `network.critic_keys`; it predicts a value of 0."""
    job, keys = stored.job, stored.job.network.critic_keys
    if not keys:
        return stored
    policy = make_learner(replace(stored, constants=None), stand_in_space(stored.parts), action_space, 0).policy
    blocks, heads = split_heads([block.numpy().ravel() for block in policy.parameters.blocks()])
    num_actor_blocks = sum(len(layer.blocks(1.0)) for layer in policy.trunk.networks[0])
    recurrent_blocks = blocks[len(policy.trunk.blocks) :]
    width = heads.policy_weight.size // heads.policy_bias.size
    heads = heads._replace(value_weight=np.zeros(width, np.float32), value_bias=np.zeros(1, np.float32))
    statistics = policy.normalization.state_for_columns(policy.trunk.policy_columns)
    # A setting that is true is refused if it finds nothing to normalise, as when only the critic had such values.
    normalized = policy.normalization.normalized
    learner = {
        "normalize_observations": job.learner.normalize_observations and "auto",
        "center_images": any(image.start in policy.trunk.policy_columns for image in normalized.images),
    }
    changes = {
        "network": job.network.model_copy(update={"critic_keys": (), "separate": False}),
        "learner": job.learner.model_copy(update=learner),
    }
    parts = json.loads(stored.parts)
    parts["observation"] = {name: form for name, form in parts["observation"].items() if not is_within(name, keys)}
    num_constants = sum(
        each.nbytes for layer in policy.trunk.networks[0] for each, _ in getattr(layer, "constants", ())
    )
    return replace(
        stored,
        job=job.model_copy(update=changes),
        z=np.concatenate(
            [*blocks[:num_actor_blocks], *recurrent_blocks[: len(recurrent_blocks) // 2], *heads, statistics]
        ),
        constants=None if stored.constants is None else stored.constants[:num_constants],
        parts=json.dumps(parts),
    )
