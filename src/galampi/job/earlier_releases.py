"""Jobs that earlier releases stored or printed: they lack the settings that were added since."""

import tomllib
from pathlib import Path
from typing import Any

from galampi.errors import JobError, shorten
from galampi.job.setting_keys import flatten

_BEHAVIOR_OF_0_1: dict[str, Any] = {
    "environment.detect_action_masks": False,
    "environment.max_failures": 10,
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
LEARNER_OF_1_0 = {"center_rewards": False, "initial_action_std": 1.0, "initial_bias_std": 0.0, "warm_up_messages": 0}
"""Behavior of version 1.0 that the preset `ppo-1.0` keeps."""
_BEHAVIOR_OF_1_0 = flatten({"learner": LEARNER_OF_1_0 | {"cut_last_rollout": False, "rollout_doublings": 0}})
_BEHAVIOR_OF_1_2 = {"learner.pool_gradients": False}
_BEHAVIOR_OF_1_3 = {"learner.warm_up_updates": 0, "learner.decay_after_env_steps": 0}
_BEHAVIOR_OF_1_4 = {"gossip.rounds": 1}
RELEASED_BEHAVIOR = (_BEHAVIOR_OF_0_1, _BEHAVIOR_OF_1_0, _BEHAVIOR_OF_1_2, _BEHAVIOR_OF_1_3, _BEHAVIOR_OF_1_4)
"""Behavior of each earlier job version, by the settings that the next version added.

A setting needs an entry as soon as its default differs from that behavior."""
JOB_VERSION = len(RELEASED_BEHAVIOR)
"""Value of the key `version` in jobs that this release writes.

Releases up to 1.0 wrote no such key. Their jobs state every setting, so readers of results give them the version 0."""
PRINTED_WITHOUT_EFFECT = {
    **{key: value for behavior in RELEASED_BEHAVIOR for key, value in behavior.items()},
    "learner.initial_action_std": 0.5,
}
"""Values that galampi itself writes into a job, also where they do nothing: those of earlier versions and presets."""
_OF_SWEEPS = "options.json", "logs"


def read_as_swept(path: Path, tree: dict[str, Any]) -> bool:
    """Add the settings that the job files of earlier sweeps lack; return whether a file belongs to a sweep."""
    if not (path.match("jobs/[0-9]*-*.toml") and any((path.parents[1] / name).exists() for name in _OF_SWEEPS)):
        return False
    stated = flatten(tree).keys()
    if stated >= {"record.every_updates", "record.sketch_size", "gossip.peers"}:
        tree.setdefault("version", 0)  # Version 0.1 stored every setting, and not only the given ones.
    if "environment.tasks" not in stated and isinstance(environment := tree.setdefault("environment", {}), dict):
        environment.setdefault("id", "ALE/KungFuMaster-v5")  # The default up to version 1.4.
    return True


def read_as_released(tree: dict[str, Any], source: str) -> bool:
    """Remove the version of a job, and add the behavior of that version; return whether the job has a version."""
    if "version" not in tree:
        return False
    if type(version := tree.pop("version")) is not int or not 0 <= version <= JOB_VERSION:
        raise JobError(
            f"{source}: version is {shorten(repr(version))}; must be a whole number from 0 to {JOB_VERSION}; a "
            "higher one needs a newer galampi"
        )
    _fill_released_behavior(tree, version)
    return True


def _fill_released_behavior(tree: dict[str, Any], version: int) -> None:
    """Add the settings that came after a job's version, so that it trains as it did under its own release."""
    added = {key: value for behavior in RELEASED_BEHAVIOR[version:] for key, value in behavior.items()}
    if version == 0:
        stated = flatten(tree)
        # Jobs with this setting continue by the current rule, which needs momentum; see `describe_migration`.
        added["learner.rmsprop_momentum"] = 0.9 if stated.get("gossip.match_allreduce") else 0.0
        if "ALE/" in str(stated.get("environment.id")) and "rmsprop" in str(stated.get("learner.optimizer")):
            added["learner.preset"] = "a2c"  # The first releases had no presets.
        if "environment.max_failures" not in stated:
            # The first release, which lacks this setting, only clipped continuous actions.
            added["environment.scale_actions"] = False
    for key, value in added.items():
        section, _, name = key.partition(".")
        if isinstance(table := tree.setdefault(section, {}), dict):
            table.setdefault(name, value)
    if version == 4 and isinstance(learner := tree.get("learner"), dict) and learner.get("decay_after_env_steps"):
        # Version 1.4 applied this decay on top of the schedule.
        if learner.get("learning_rate_schedule") == "linear":
            del learner["decay_after_env_steps"]
        else:
            learner["learning_rate_schedule"] = "inverse-sqrt"


def describe_migration(job_toml: str) -> str:
    """Return how a stored run learns differently after a resume; '' if its release learned by the current rule."""
    tree = tomllib.loads(job_toml)
    is_current = tree.get("version") != 0 or "rmsprop_momentum" in tree.get("learner", {})
    if is_current or not tree.get("gossip", {}).get("match_allreduce"):
        return ""
    return (
        "was started with an older gossip.match_allreduce, and continues with the current one: one message for "
        "each optimizer step, PPO's plain clip, and the same optimizer for every method"
    )
