"""Defaults that depend on the problem: the learner's preset, and its values for images and many simulators."""

import math
from typing import Any

from galampi.job.preset_values import DEFAULTS
from galampi.job.replay import ON_POLICY_ONLY
from galampi.job.settings import REFERENCE_SIMULATORS, Job, LearnerSettings

_MIN_PPO_ROLLOUT_LENGTH = 8


def resolve_presets(
    job: Job,
    *,
    has_large_images: bool,
    num_simulators: int,
    action_size: int = 1,
    has_small_images: bool = False,
    is_continuous: bool = False,
) -> Job:
    """Return the job with the learner's preset chosen, and its values for these observations; given settings stay.

    Only `auto` adapts to many simulators, and not for a recurrent policy: that needs long rollouts, and
    all steps of a simulator in one minibatch.
    The entropy is a sum over the `action_size` components of an action; PPO's bonus is on their mean.
    `is_continuous` says whether any of them is continuous.
    """
    given = job.learner.model_dump(exclude_unset=True)
    preset = _choose_preset(job, has_large_images, has_small_images, is_continuous)
    problem = "large images" if has_large_images else "continuous" if is_continuous else "discrete"
    defaults = dict(DEFAULTS[preset, problem])
    if given.keys() & {"rollout_length", "gae_lambda"}:
        defaults.pop("rollout_doublings", None)
    if preset == "replay":
        # A job that galampi has printed states every setting, also those of another learner.
        given = {name: value for name, value in given.items() if name not in ON_POLICY_ONLY}
    if preset.startswith("ppo"):
        defaults["entropy_coefficient"] /= action_size
        if job.learner.preset == "auto" and job.network.recurrent == "none" and num_simulators > REFERENCE_SIMULATORS:
            defaults |= _for_many_simulators(defaults, given, num_simulators, has_large_images)
    return job.model_copy(update={"learner": LearnerSettings.model_validate(defaults | given | {"preset": preset})})


def _choose_preset(job: Job, has_large_images: bool, has_small_images: bool, is_continuous: bool) -> str:
    learner = job.learner
    if learner.preset != "auto":
        return learner.preset
    if has_large_images:
        return "a2c" if _asks_for_rmsprop(learner) else "ppo"
    takes_soap = learner.optimizer == "soap" if "optimizer" in learner.model_fields_set else is_continuous
    return "ppo-soap" if takes_soap and not has_small_images and job.network.recurrent == "none" else "ppo"


def _for_many_simulators(
    defaults: dict[str, Any], given: dict[str, Any], num_simulators: int, has_large_images: bool
) -> dict[str, Any]:
    """Return the changes of PPO's defaults for k times 16 simulators on all ranks.

    Rollouts are sqrt(k) times shorter, down to 8 steps. Updates then come sqrt(k) times as often, and have sqrt(k)
    times the rows; the learning rate grows with the square root of that factor. On large images, where short rollouts
    often stall, the rollouts have sqrt(k) times the minibatches instead.
    """
    longest = defaults["rollout_length"]
    length = max(round(longest / math.sqrt(num_simulators / REFERENCE_SIMULATORS)), _MIN_PPO_ROLLOUT_LENGTH)
    changes: dict[str, Any] = {"learning_rate_scaling": "none"}
    if given.get("learning_rate_scaling") != "sqrt":
        changes["learning_rate"] = defaults["learning_rate"] * math.sqrt(longest / length)
    if has_large_images:
        changes["num_minibatches"] = round(defaults["num_minibatches"] * longest / length)
        length = longest
    # The rate belongs to rollouts of this length.
    return changes | {"rollout_length": length} if given.get("rollout_length", length) == length else {}


def _asks_for_rmsprop(learner: LearnerSettings) -> bool:
    """Return whether a job names A2C's optimizer, as the Atari jobs of releases without PPO do."""
    is_named = any(name.startswith(("optimizer", "rmsprop_")) for name in learner.model_fields_set)
    return is_named and learner.optimizer in ("rmsprop", "rmsprop-tf")
