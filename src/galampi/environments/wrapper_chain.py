"""Walks the wrappers of an environment: describes them, and passes them the job's env steps for a curriculum."""

import re
from typing import Any

import gymnasium as gym
from gymnasium.vector import VectorEnv

_WRAPPERS = gym.Wrapper, gym.vector.VectorWrapper
_ENVIRONMENTS = gym.Env, gym.vector.VectorEnv
_NORMALIZER = re.compile("Norm|Running|Standardi|Welford")
_MOMENTS = r"mean|\b_?mu\b", "var|std|sigma|m2", r"count|num_|\b_?n(\b|_)"
"""Patterns for the names of the attributes that running moments need."""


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
    """Return the class names of the layers that have a `curriculum`, and of those with `running_means`, if any."""
    tests = {"curriculum": lambda layer: hasattr(layer, "job_env_steps"), "running_means": _has_running_means}
    found = {key: {type(layer).__name__ for layer in all_layers(env) if test(layer)} for key, test in tests.items()}
    return {key: ", ".join(sorted(names)) for key, names in found.items() if names}


def _has_running_means(layer: Any) -> bool:
    """Return whether a layer normalises by a mean, a variance and a count that it updates, as gymnasium's do."""
    if not getattr(layer, "update_running_mean", True):
        return False
    attributes = getattr(layer, "__dict__", {})
    holders = [each for each in (layer, *attributes.values()) if _NORMALIZER.search(type(each).__name__)]
    names = (" ".join(getattr(holder, "__dict__", ())) for holder in holders)
    return any(all(re.search(word, each) for word in _MOMENTS) for each in names)
