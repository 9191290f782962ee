"""Jobs that earlier releases stored: they state every setting of their time and lack the ones added since."""

import tomllib
from typing import Any

RELEASED_BEHAVIOR: dict[str, Any] = {
    "environment.detect_action_masks": False,
    "environment.num_workers": -1,
    "environment.press_fire": True,
    "network.separate": False,
    "gossip.match_allreduce": False,
    "learner.num_epochs": 1,
    "learner.num_minibatches": 1,
    "learner.clip_range": 0.0,
    "learner.max_kl": 0.0,
    "learner.normalize_advantages": False,
    "learner.min_advantage_std": 1e-8,
    "learner.normalize_returns": False,
    "learner.normalize_small_images": False,
    "learner.center_images": False,
    "learner.amplify_faint_images": False,
    "learner.center_steps": False,
    "learner.variance_epsilon": 1e-8,
    "learner.stagger_episodes": False,
}
"""Behavior of earlier releases, by settings that were added since.

A setting needs an entry as soon as its default differs from that behavior."""

_ALWAYS_STORED = {
    "": "name seed total_env_steps device precision",
    "environment": "id num_envs",
    "learner": "rollout_length gamma gae_lambda learning_rate learning_rate_scaling learning_rate_schedule optimizer "
    "entropy_coefficient value_coefficient max_grad_norm clip_rewards",
    "network": "kind",
    "gossip": "method topology peers weight_floor",
    "checkpoint": "every_updates keep_every_updates",
    "record": "every_updates sketch_every_s sketch_size",
}
"""Settings that every release writes into every job it stores, by section."""


def is_stored_job(tree: dict[str, Any]) -> bool:
    """Whether galampi wrote this job: it states all settings that are always stored, which nobody types."""
    return all(
        isinstance(table := tree.get(section) if section else tree, dict) and table.keys() >= set(names.split())
        for section, names in _ALWAYS_STORED.items()
    )


def fill_released_behavior(tree: dict[str, Any]) -> None:
    """Add the settings that a stored job lacks, so that it trains as it did under its own release."""
    for key, value in RELEASED_BEHAVIOR.items():
        section, _, name = key.rpartition(".")
        tree[section].setdefault(name, value)
    if not tree["gossip"]["match_allreduce"]:
        # Jobs with this setting take the current defaults instead; see `describe_migration`.
        tree["learner"].setdefault("rmsprop_momentum", 0.0)
    if "max_failures" not in tree["environment"]:
        # The first release, which lacks this setting, only clipped continuous actions.
        tree["environment"].setdefault("scale_actions", False)


def describe_migration(job_toml: str) -> str:
    """Return how a stored run learns differently after a resume; '' if its release learned by the current rule."""
    tree = tomllib.loads(job_toml)
    if not tree.get("gossip", {}).get("match_allreduce") or "rmsprop_momentum" in tree.get("learner", {}):
        return ""
    return (
        "was started with an older gossip.match_allreduce, and continues with the current one: one message for "
        "each optimizer step, PPO's plain clip, and the same optimizer for every method"
    )
