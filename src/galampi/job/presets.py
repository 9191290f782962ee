"""Defaults that depend on the problem: A2C or PPO, and PPO's entropy bonus, rollout length and learning rate."""

import math

from galampi.job.settings import REFERENCE_SIMULATORS, Job, LearnerSettings

_MIN_PPO_ROLLOUT_LENGTH = 8


def resolve_presets(job: Job, *, has_large_images: bool, num_simulators: int, action_size: int = 1) -> Job:
    """Return the job with the learner's preset chosen by the observations; given settings stay.

    With k times 16 simulators on all ranks, PPO's rollouts are sqrt(k) times shorter, down to 8 steps. Updates then
    come sqrt(k) times as often, and have sqrt(k) times the rows; the learning rate grows with the square root of that
    factor. A recurrent policy needs long rollouts.
    The entropy is a sum over the `action_size` components of an action; PPO's bonus is on their mean.
    """
    preset = job.learner.preset
    if preset == "auto":
        preset = "a2c" if has_large_images else "ppo"
    given = {name: getattr(job.learner, name) for name in job.learner.model_fields_set}
    if preset == "ppo":
        given.setdefault("entropy_coefficient", 0.03 / action_size)
        if num_simulators > REFERENCE_SIMULATORS and job.network.recurrent == "none" and "rollout_length" not in given:
            ppo = LearnerSettings.presets["ppo"]
            length = round(ppo["rollout_length"] / math.sqrt(num_simulators / REFERENCE_SIMULATORS))
            given["rollout_length"] = length = max(length, _MIN_PPO_ROLLOUT_LENGTH)
            if given.setdefault("learning_rate_scaling", "none") == "none":
                given.setdefault("learning_rate", ppo["learning_rate"] * math.sqrt(ppo["rollout_length"] / length))
    return job.model_copy(update={"learner": LearnerSettings.model_validate({**given, "preset": preset})})
