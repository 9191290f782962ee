"""Walks the wrappers of an environment, and passes them the job's env steps, for example for a curriculum."""

from typing import Any

import gymnasium as gym
from gymnasium.vector import VectorEnv

_WRAPPERS = gym.Wrapper, gym.vector.VectorWrapper
_ENVIRONMENTS = gym.Env, gym.vector.VectorEnv


def layers(env: Any) -> list[Any]:
    """Return the wrappers of an environment, outermost first, and then the environment."""
    found = [env]
    # Some wrappers lack gymnasium's base class.
    while isinstance(env, _WRAPPERS) or (not isinstance(env, _ENVIRONMENTS) and hasattr(env, "env")):
        found.append(env := env.env)
    return found


def write_job_env_steps(env: Any, env_steps: int) -> None:
    """Set the attribute `job_env_steps` on the environment and every wrapper that has it."""
    for layer in layers(env):
        if hasattr(layer, "job_env_steps"):
            layer.job_env_steps = env_steps
    if isinstance(layer, VectorEnv):
        for single in getattr(layer, "envs", ()):
            write_job_env_steps(single, env_steps)
