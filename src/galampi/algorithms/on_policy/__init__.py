"""A2C and PPO, which learn from the last rollout only."""

from galampi.algorithms.on_policy.settings import OnPolicySettings

SETTINGS = OnPolicySettings
