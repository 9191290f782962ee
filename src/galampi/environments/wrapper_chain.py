"""Walks the wrappers of an environment: describes them, and passes them the job's env steps for a curriculum."""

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


def all_layers(env: Any) -> list[Any]:
    """Return the `layers` of an environment, and those of the single environments that a vector environment holds."""
    found = layers(env)
    singles = getattr(found[-1], "envs", ()) if isinstance(found[-1], VectorEnv) else ()
    return found + [layer for single in singles for layer in all_layers(single)]


def write_job_env_steps(env: Any, env_steps: int) -> None:
    """Set the attribute `job_env_steps` on the environment and every wrapper that has it."""
    for layer in all_layers(env):
        if hasattr(layer, "job_env_steps"):
            layer.job_env_steps = env_steps


def describe_layers(env: Any) -> dict[str, str]:
    """Return the class names of the layers that have a `curriculum`, if any."""
    names = {type(layer).__name__ for layer in all_layers(env) if hasattr(layer, "job_env_steps")}
    return {"curriculum": ", ".join(sorted(names))} if names else {}
