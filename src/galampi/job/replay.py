"""The settings of the replay learner, and the jobs that it cannot train."""

from galampi.job.settings import Job, LearnerSettings

_NAMES = tuple(LearnerSettings.model_fields)
REPLAY_ONLY = _NAMES[_NAMES.index("replay_ratio") :]
"""Learner settings that A2C and PPO do not have."""
_SHARED = (
    *("preset", "gamma", "learning_rate", "learning_rate_schedule", "soap_value_factor"),
    *("adam_beta1", "adam_beta2", "adam_epsilon", "initial_action_std", "initial_bias_std", "stagger_episodes"),
    *("normalize_observations", "variance_epsilon", "normalize_returns", "center_rewards"),
)
ON_POLICY_ONLY = tuple(name for name in _NAMES if name not in REPLAY_ONLY + _SHARED)
"""Learner settings that have no effect on the replay learner."""


def find_unsupported_setting(job: Job) -> str:
    """Return the first setting that the replay learner cannot follow, as 'key is value'; '' if there is none."""
    learner, network = job.learner, job.network
    settings = {
        "learner.objective": (learner.objective, not learner.objective),
        "learner.optimizer": (learner.optimizer, ":" not in learner.optimizer),
        "network.kind": (network.kind, network.kind in ("auto", "mlp")),
        "network.recurrent": (network.recurrent, network.recurrent == "none"),
        "network.distribution": (network.distribution, not network.distribution),
        "network.separate": (network.separate, network.separate is not False),
        "device": (job.device, job.device != "cuda"),
        "precision": (job.precision, job.precision != "bfloat16"),
    }
    return next((f"{key} is {value!r}" for key, (value, is_supported) in settings.items() if not is_supported), "")


def describe_refusal(reason: str) -> str:
    """Return the message for a job that asks for the replay learner, and cannot have it."""
    return f"{reason}, which learner.preset 'replay' does not take; use PPO, by learner.preset = 'auto'"
