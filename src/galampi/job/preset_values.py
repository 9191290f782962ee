"""The values of each `learner.preset`; settings that it lacks keep the default of their field."""

from typing import Any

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
LEARNER_OF_1_0 = {"center_rewards": False, "initial_action_std": 1.0, "initial_bias_std": 0.0, "warm_up_messages": 0}
"""Behavior of version 1.0, by the settings that were added since."""

LEARNER_PRESETS: dict[str, dict[str, Any]] = {
    "a2c": {"normalize_observations": "auto"},
    "ppo": _PPO,
    "ppo-soap": _PPO | _SOAP,
    "ppo-1.0": _PPO | LEARNER_OF_1_0,
}

FOR_CONTINUOUS_ACTIONS = {"initial_action_std": 0.5, "initial_bias_std": 1.0}
"""Values for observations without large images, unless the preset has its own."""
A2C_FOR_CONTINUOUS_ACTIONS = {"rollout_length": 32}
"""Values without large images. A force hardly changes the rewards of five steps, so the values' errors would decide."""
GROWING_ROLLOUTS = {"rollout_doublings": 2}
"""Values of ppo-soap. Short returns learn fast at first; later, gains are smaller than the errors of the values."""
PPO_FOR_SMALL_INPUTS = {"entropy_coefficient": 0.03, "max_kl": 0.03, "warm_up_messages": 100}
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
"""Values that replace those of PPO's presets. A pass through convolutions costs more than an env step."""
