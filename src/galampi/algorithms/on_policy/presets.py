"""The presets of A2C and PPO: their values, the choice of one, and its changes for many simulators."""

import math
from typing import TYPE_CHECKING, Any

from galampi.job.earlier_releases import LEARNER_OF_1_0
from galampi.job.learner_settings import Problem
from galampi.job.settings import Job, NetworkSettings

if TYPE_CHECKING:
    from galampi.algorithms.on_policy.settings import OnPolicySettings

REFERENCE_SIMULATORS = 16
"""Number of simulators to which learning rates and PPO's rollout length refer."""
_MIN_PPO_ROLLOUT_LENGTH = 8

_A2C = {"normalize_observations": "auto", "pool_gradients": True}
# RMSprop's first steps are several times as long as later ones. Gossip would lengthen them further, which kills ReLUs.
_A2C_ON_SMALL_INPUTS = {"warm_up_messages": 30}
_A2C_MOMENTUM = 0.6  # More wastes env steps, because the steps overshoot.
_PPO = {
    "rollout_length": 64,
    "gamma": 0.995,
    "gae_lambda": 0.92,
    "learning_rate": 1e-3,
    "optimizer": "adam",
    "entropy_coefficient_schedule": "linear",
    "normalize_observations": "auto",
    "num_epochs": 4,
    "num_minibatches": 8,
    "clip_range": 0.2,
    "normalize_advantages": True,
    "stagger_episodes": True,
}
_SOAP = {
    "optimizer": "soap",
    "learning_rate": 3e-3,
    "num_epochs": 8,
    "num_minibatches": 4,
    "clip_range": 0.3,
    "gamma": 0.99,
    # Where probes see only a part of the state, a lower lambda lets the policy exploit the errors of the values.
    "gae_lambda": 0.96,
    # A tight clip shrinks the few gradients that carry a rare reward, and the many steps that follow undo them.
    "max_grad_norm": 100.0,
}

BEFORE_SPACES: dict[str, dict[str, Any]] = {
    "a2c": _A2C,
    "ppo": _PPO,
    "ppo-soap": _PPO | _SOAP,
    "ppo-1.0": _PPO | LEARNER_OF_1_0,
}
"""Values that a preset has before the spaces of the environment are known."""

_CONTINUOUS = {"initial_action_std": 0.5, "initial_bias_std": 1.0}
_PPO_ON_SMALL_INPUTS = {"entropy_coefficient": 0.03, "max_kl": 0.03, "warm_up_messages": 100}
# An epoch through convolutions costs more than an env step. Lower learning rates start to learn Pong later. The reward
# for a shot comes many steps after it, which needs the higher lambda.
_PPO_ON_LARGE_IMAGES = {
    "rollout_length": 32,
    "num_epochs": 2,
    "num_minibatches": 4,
    "gamma": 0.99,
    "gae_lambda": 0.95,
    "learning_rate": 1.2e-3,
    "learning_rate_schedule": "linear",
    "entropy_coefficient": 0.02,
}
# The gradients of the dense layer are near 1e-5, and smaller with more simulators. The usual epsilon and first mean
# square would shorten its steps for hundreds of updates. A warm-up prevents the huge first steps in their place.
_RMSPROP_ON_CENTERED_IMAGES = {"rmsprop_epsilon": 1e-6, "warm_up_updates": 100}
# At a constant rate, the weights and the steps grow, and the return can collapse. Noise adds the squared rates to the
# squared weights. That sum grows with the env steps for any number of simulators, but with their log under the decay.
_LATE_DECAY = {"learning_rate_schedule": "inverse-sqrt"}
# Short returns learn fast at first; later, gains are smaller than the errors of the values.
_GROWING_ROLLOUTS = {"rollout_doublings": 2}

DEFAULTS: dict[tuple[str, str], dict[str, Any]] = {
    ("a2c", "discrete"): _A2C | _A2C_ON_SMALL_INPUTS,
    # A force hardly changes the rewards of five steps, so the values' errors would decide.
    ("a2c", "continuous"): _A2C | _A2C_ON_SMALL_INPUTS | _CONTINUOUS | {"rollout_length": 32},
    ("a2c", "large images"): _A2C,
    ("ppo", "discrete"): _PPO | _PPO_ON_SMALL_INPUTS,
    ("ppo", "continuous"): _PPO | _PPO_ON_SMALL_INPUTS | _CONTINUOUS,
    ("ppo", "large images"): _PPO | _PPO_ON_LARGE_IMAGES,
    ("ppo-soap", "discrete"): _PPO | _SOAP | _PPO_ON_SMALL_INPUTS | _GROWING_ROLLOUTS,
    ("ppo-soap", "continuous"): _PPO | _SOAP | _PPO_ON_SMALL_INPUTS | _GROWING_ROLLOUTS | _CONTINUOUS,
    ("ppo-soap", "large images"): _PPO | _SOAP | _PPO_ON_LARGE_IMAGES,
    ("ppo-1.0", "discrete"): _PPO | _PPO_ON_SMALL_INPUTS | LEARNER_OF_1_0,
    ("ppo-1.0", "continuous"): _PPO | _PPO_ON_SMALL_INPUTS | LEARNER_OF_1_0,
    ("ppo-1.0", "large images"): _PPO | _PPO_ON_LARGE_IMAGES | LEARNER_OF_1_0,
}
"""Defaults by preset and kind of problem: one with large images, or else by its actions.

Later values win. A setting that is not here keeps the default of its field.
"""


def choose_values(settings: OnPolicySettings, job: Job, problem: Problem) -> dict[str, Any]:
    """Return the chosen preset, its values for a problem, and the given settings.

    Only `auto` adapts to many simulators, and not for a recurrent policy: that needs long rollouts, and all steps of a
    simulator in one minibatch.
    """
    given, preset = settings.model_dump(exclude_unset=True), _choose_preset(settings, job, problem)
    kind = "large images" if problem.has_large_images else "continuous" if problem.is_continuous else "discrete"
    defaults = dict(DEFAULTS[preset, kind])
    if given.keys() & {"rollout_length", "gae_lambda"}:
        defaults.pop("rollout_doublings", None)
    if preset.startswith("ppo"):
        # The entropy is a sum over the components of an action; PPO's bonus is on their mean.
        defaults["entropy_coefficient"] /= problem.action_size
        is_adapted = settings.preset == "auto" and job.network.recurrent == "none"
        if is_adapted and problem.num_simulators > REFERENCE_SIMULATORS:
            defaults |= _for_many_simulators(defaults, given, problem.num_simulators, problem.has_large_images)
    elif given.get("optimizer", "rmsprop") == "rmsprop":
        defaults["rmsprop_momentum"] = _A2C_MOMENTUM
        if problem.has_large_images and job.centers_images:
            defaults |= _LATE_DECAY | ({} if given.get("warm_up_updates") == 0 else _RMSPROP_ON_CENTERED_IMAGES)
    if given.get("decay_after_env_steps"):
        defaults |= _LATE_DECAY
    if (defaults | given).get("learning_rate_schedule") == "inverse-sqrt":
        defaults["decay_after_env_steps"] = 1_000_000
    return defaults | given | {"preset": preset}


def choose_network(preset: str, job: Job, problem: Problem) -> NetworkSettings:
    """Return the network's settings for a chosen preset. A2C passes over all parameters after every five env steps."""
    is_lean = preset == "a2c" and job.environment.is_atari and problem.has_large_images
    if is_lean and "kind" not in job.network.model_fields_set:
        return job.network.model_copy(update={"kind": "cnn-lean"})
    return job.network


def _choose_preset(settings: OnPolicySettings, job: Job, problem: Problem) -> str:
    if settings.preset != "auto":
        return str(settings.preset)
    if problem.has_large_images:
        return "ppo"
    takes_soap = settings.optimizer == "soap" if "optimizer" in settings.model_fields_set else problem.is_continuous
    return "ppo-soap" if takes_soap and not problem.has_small_images and job.network.recurrent == "none" else "ppo"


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
