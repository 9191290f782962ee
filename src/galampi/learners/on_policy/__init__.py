"""A2C and PPO, which learn from the last rollout only."""

from galampi.learners.on_policy.settings import OnPolicySettings

SETTINGS = OnPolicySettings
