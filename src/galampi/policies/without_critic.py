"""Removes the value network from a policy whose critic sees more, so that the rest plays without those observations."""

import json
from dataclasses import replace
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments.observation_encoding import is_within
from galampi.environments.part_names import stand_in_space
from galampi.learning import Learner
from galampi.learning.networks.actor_critic import split_heads
from galampi.policies.stored_policy import StoredPolicy


def without_critic(stored: StoredPolicy, action_space: gym.Space[Any]) -> StoredPolicy:
    """Return the same policy for observations without `network.critic_keys`; its values are all 0."""
    job, keys = stored.job, stored.job.network.critic_keys
    if not keys:
        return stored
    options: dict[str, Any] = {"total_simulators": 1, "seed": 0, "action_seed": 0}
    policy = Learner(
        job, stand_in_space(stored.parts), action_space, device="cpu", precision="float32", **options
    ).policy
    policy.parameters.z[:] = stored.z
    blocks, heads = split_heads([block.numpy().ravel() for block in policy.parameters.blocks()])
    num_own = sum(len(layer.blocks(1.0)) for layer in policy.trunk.networks[0])
    cells = blocks[len(policy.trunk.blocks) :]
    width = heads.policy_weight.size // heads.policy_bias.size
    heads = heads._replace(value_weight=np.zeros(width, np.float32), value_bias=np.zeros(1, np.float32))
    statistics, is_normalized = policy.normalization.state_for_columns(policy.trunk.policy_columns)
    changes = {
        "network": job.network.model_copy(update={"critic_keys": (), "separate": False}),
        "learner": job.learner.model_copy(update={"normalize_observations": is_normalized}),
    }
    parts = json.loads(stored.parts)
    parts["observation"] = {name: form for name, form in parts["observation"].items() if not is_within(name, keys)}
    num_constants = sum(
        each.nbytes for layer in policy.trunk.networks[0] for each, _ in getattr(layer, "constants", ())
    )
    return replace(
        stored,
        job=job.model_copy(update=changes),
        z=np.concatenate([*blocks[:num_own], *cells[: len(cells) // 2], *heads, statistics]),
        constants=None if stored.constants is None else stored.constants[:num_constants],
        parts=json.dumps(parts),
    )
