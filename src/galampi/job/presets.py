"""Defaults that depend on the problem: A2C or PPO, and PPO's settings for SOAP, images and many simulators."""

import math
from typing import Any

from galampi.job.settings import REFERENCE_SIMULATORS, Job, LearnerSettings

PPO_FOR_LARGE_IMAGES: dict[str, Any] = {
    "rollout_length": 32,
    "num_epochs": 2,
    "num_minibatches": 4,
    "gamma": 0.99,
    "gae_lambda": 0.95,
    "learning_rate": 1.2e-3,
    "learning_rate_schedule": "linear",
    "entropy_coefficient": 0.02,
}
"""Values that replace those of the preset `ppo`. A pass through convolutions costs more than an env step."""
_PPO_FOR_SMALL_INPUTS = {"entropy_coefficient": 0.03, "max_kl": 0.03}
_SOAP_FOR_VECTORS = {
    "learning_rate": 3e-3,
    "rollout_length": 32,
    "num_epochs": 8,
    "num_minibatches": 4,
    "clip_range": 0.3,
    # The policy needs little noise, and the values little bias (Aitchison & Sweetser 2022, arXiv 2206.10027).
    "gae_lambda": 0.8,
    "min_value_lambda": 0.92,
    "max_kl": 0.05,
    # A tight clip shrinks the few gradients that carry a rare reward, and the many steps that follow undo them.
    "max_grad_norm": 100.0,
}
"""Values that spend the learner's time to save env steps."""
_MIN_PPO_ROLLOUT_LENGTH = 8


def resolve_presets(
    job: Job, *, has_large_images: bool, num_simulators: int, action_size: int = 1, has_small_images: bool = False
) -> Job:
    """Return the job with the learner's preset chosen, and its values for these observations; given settings stay.

    Only `auto` adapts to SOAP and to many simulators, and not for a recurrent policy: that needs long rollouts, and
    all steps of a simulator in one minibatch.
    The entropy is a sum over the `action_size` components of an action; PPO's bonus is on their mean.
    """
    given = job.learner.model_dump(exclude_unset=True)
    preset, defaults = job.learner.preset, dict[str, Any]()
    if preset == "auto":
        preset = "a2c" if has_large_images and _asks_for_rmsprop(job.learner) else "ppo"
    if preset == "ppo":
        defaults = LearnerSettings.presets["ppo"] | (
            PPO_FOR_LARGE_IMAGES if has_large_images else _PPO_FOR_SMALL_INPUTS
        )
        defaults["entropy_coefficient"] /= action_size
        adapts = job.learner.preset == "auto" and job.network.recurrent == "none"
        if adapts and not (has_large_images or has_small_images) and job.learner.optimizer == "soap":
            defaults |= _SOAP_FOR_VECTORS
        if adapts and num_simulators > REFERENCE_SIMULATORS:
            adapted = _for_many_simulators(defaults, num_simulators, has_large_images)
            # The adapted rate belongs to the adapted rollouts, and replaces the scaling.
            if given.get("learning_rate_scaling") == "sqrt":
                adapted["learning_rate"] = defaults["learning_rate"]
            if (adapted | given)["rollout_length"] == adapted["rollout_length"]:
                defaults = adapted
    return job.model_copy(update={"learner": LearnerSettings.model_validate(defaults | given | {"preset": preset})})


def _for_many_simulators(defaults: dict[str, Any], num_simulators: int, has_large_images: bool) -> dict[str, Any]:
    """Return PPO's defaults for k times 16 simulators on all ranks.

    Rollouts are sqrt(k) times shorter, down to 8 steps. Updates then come sqrt(k) times as often, and have sqrt(k)
    times the rows; the learning rate grows with the square root of that factor. On large images, where short rollouts
    often stall, the rollouts have sqrt(k) times the minibatches instead.
    """
    longest = defaults["rollout_length"]
    length = max(round(longest / math.sqrt(num_simulators / REFERENCE_SIMULATORS)), _MIN_PPO_ROLLOUT_LENGTH)
    rate = {"learning_rate": defaults["learning_rate"] * math.sqrt(longest / length), "learning_rate_scaling": "none"}
    if has_large_images:
        return defaults | rate | {"num_minibatches": round(defaults["num_minibatches"] * longest / length)}
    return defaults | rate | {"rollout_length": length}


def _asks_for_rmsprop(learner: LearnerSettings) -> bool:
    """Return whether a job names A2C's optimizer, as the Atari jobs of releases without PPO do."""
    is_named = any(name.startswith(("optimizer", "rmsprop_")) for name in learner.model_fields_set)
    return is_named and learner.optimizer in ("rmsprop", "rmsprop-tf")
