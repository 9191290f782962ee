"""The on-policy learners A2C and PPO, which learn from the last rollout only."""
