"""Rollouts: what happened in the simulators, and how it is collected."""
