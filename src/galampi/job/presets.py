"""Defaults that depend on the problem: A2C or PPO, and PPO's settings for images and for many simulators."""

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
_PPO_ENTROPY_COEFFICIENT = 0.03
_PPO_MAX_KL = 0.03
_MIN_PPO_ROLLOUT_LENGTH = 8


def resolve_presets(job: Job, *, has_large_images: bool, num_simulators: int, action_size: int = 1) -> Job:
    """Return the job with the learner's preset chosen, and its values for these observations; given settings stay.

    With the preset `auto` and k times 16 simulators on all ranks, PPO's rollouts are sqrt(k) times shorter, down to 8
    steps. Updates then come sqrt(k) times as often, and have sqrt(k) times the rows; the learning rate grows with the
    square root of that factor. On large images, where short rollouts often stall, the rollouts have sqrt(k) times
    the minibatches instead. A recurrent policy needs long rollouts, and all steps of a simulator in one minibatch.
    The entropy is a sum over the `action_size` components of an action; PPO's bonus is on their mean.
    """
    given = job.learner.model_dump(exclude_unset=True)
    preset, defaults = job.learner.preset, {}
    if preset == "auto":
        preset = "a2c" if has_large_images and _is_written_for_a2c(job) else "ppo"
    if preset == "ppo":
        defaults = LearnerSettings.presets["ppo"] | {"entropy_coefficient": _PPO_ENTROPY_COEFFICIENT}
        defaults |= PPO_FOR_LARGE_IMAGES if has_large_images else {}
        defaults["entropy_coefficient"] /= action_size
        if not has_large_images and "learning_rate" not in given:
            defaults["max_kl"] = _PPO_MAX_KL
        may_adapt = job.learner.preset == "auto" and job.network.recurrent == "none" and "rollout_length" not in given
        if may_adapt and num_simulators > REFERENCE_SIMULATORS:
            longest = defaults["rollout_length"]
            length = max(round(longest / math.sqrt(num_simulators / REFERENCE_SIMULATORS)), _MIN_PPO_ROLLOUT_LENGTH)
            if has_large_images:
                defaults["num_minibatches"] = round(defaults["num_minibatches"] * longest / length)
            else:
                defaults["rollout_length"] = length
            defaults["learning_rate_scaling"] = "none"
            if given.get("learning_rate_scaling", "none") == "none":
                defaults["learning_rate"] *= math.sqrt(longest / length)
    return job.model_copy(update={"learner": LearnerSettings.model_validate(defaults | given | {"preset": preset})})


def _is_written_for_a2c(job: Job) -> bool:
    """Return whether a job trains the built-in job's game without naming it, or asks for A2C's optimizer."""
    learner, given = job.learner, job.learner.model_fields_set
    has_rmsprop = learner.optimizer in ("rmsprop", "rmsprop-tf") and any(
        name.startswith(("optimizer", "rmsprop_")) for name in given
    )
    return has_rmsprop or "id" not in job.environment.model_fields_set
