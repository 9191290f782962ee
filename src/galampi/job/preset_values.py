"""The defaults of each `learner.preset`. A setting that `DEFAULTS` lacks keeps the default of its field."""

from typing import Any

_A2C = {"normalize_observations": "auto"}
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
_REPLAY = {
    "rollout_length": 1,
    "optimizer": "soap",
    "learning_rate": 3e-3,
    "learning_rate_scaling": "none",
    "learning_rate_schedule": "linear",
    "soap_value_factor": 1.5,
    "adam_beta2": 0.99,
    "adam_epsilon": 1e-9,
    "normalize_observations": "auto",
    "initial_action_std": 0.4,
    "stagger_episodes": True,
}
LEARNER_OF_1_0 = {"center_rewards": False, "initial_action_std": 1.0, "initial_bias_std": 0.0, "warm_up_messages": 0}
"""Behavior of version 1.0, by the settings that were added since."""

LEARNER_PRESETS: dict[str, dict[str, Any]] = {
    "a2c": _A2C,
    "ppo": _PPO,
    "ppo-soap": _PPO | _SOAP,
    "ppo-1.0": _PPO | LEARNER_OF_1_0,
    "replay": _REPLAY,
}
"""Values that a preset has before the spaces of the environment are known."""

_CONTINUOUS = {"initial_action_std": 0.5, "initial_bias_std": 1.0}
_PPO_ON_VECTORS = {"entropy_coefficient": 0.03, "max_kl": 0.03, "warm_up_messages": 100}
# A pass through convolutions costs more than an env step.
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
# Short returns learn fast at first; later, gains are smaller than the errors of the values.
_GROWING_ROLLOUTS = {"rollout_doublings": 2}

DEFAULTS: dict[tuple[str, str], dict[str, Any]] = {
    ("a2c", "discrete"): _A2C,
    # A force hardly changes the rewards of five steps, so the values' errors would decide.
    ("a2c", "continuous"): _A2C | _CONTINUOUS | {"rollout_length": 32},
    ("a2c", "large images"): _A2C,
    ("ppo", "discrete"): _PPO | _PPO_ON_VECTORS,
    ("ppo", "continuous"): _PPO | _PPO_ON_VECTORS | _CONTINUOUS,
    ("ppo", "large images"): _PPO | _PPO_ON_LARGE_IMAGES,
    ("ppo-soap", "discrete"): _PPO | _SOAP | _PPO_ON_VECTORS | _GROWING_ROLLOUTS,
    ("ppo-soap", "continuous"): _PPO | _SOAP | _PPO_ON_VECTORS | _GROWING_ROLLOUTS | _CONTINUOUS,
    ("ppo-soap", "large images"): _PPO | _SOAP | _PPO_ON_LARGE_IMAGES,
    ("ppo-1.0", "discrete"): _PPO | _PPO_ON_VECTORS | LEARNER_OF_1_0,
    ("ppo-1.0", "continuous"): _PPO | _PPO_ON_VECTORS | LEARNER_OF_1_0,
    ("ppo-1.0", "large images"): _PPO | _PPO_ON_LARGE_IMAGES | LEARNER_OF_1_0,
    ("replay", "discrete"): _REPLAY,
    ("replay", "continuous"): _REPLAY,
    ("replay", "large images"): _REPLAY,
}
"""Defaults by preset and kind of problem: one with large images, or else by its actions. Later values win."""
