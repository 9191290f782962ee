"""Optional attributes of an environment and its wrappers: `job_env_steps` and `action_masks()`."""

from collections.abc import Callable
from typing import Any

import gymnasium as gym
from gymnasium.vector import AsyncVectorEnv, SyncVectorEnv

from galampi.environments.action_encoding import Actuation
from galampi.job import EnvironmentSettings

MASK_KEY = "action_mask"
"""Key of an action mask in an info, as in gymnasium, or in an observation, as in RLlib."""
_MASK_METHOD = "action_masks"
"""Method that returns the action mask, as in sb3-contrib."""
_WRAPPERS = gym.Wrapper, gym.vector.VectorWrapper
_ENVIRONMENTS = gym.Env, gym.vector.VectorEnv


def layers(env: Any) -> list[Any]:
    """Return the wrappers of an environment, outermost first, and then the environment."""
    found = [env]
    # Some wrappers lack gymnasium's base class.
    while isinstance(env, _WRAPPERS) or (not isinstance(env, _ENVIRONMENTS) and hasattr(env, "env")):
        found.append(env := env.env)
    return found


def give_job_env_steps(env: Any, env_steps: int) -> None:
    """Set the attribute `job_env_steps` in every layer that has it."""
    for layer in layers(env):
        if hasattr(layer, "job_env_steps"):
            layer.job_env_steps = env_steps
    if isinstance(layer, SyncVectorEnv):
        for single in layer.envs:
            give_job_env_steps(single, env_steps)


def find_mask_source(
    environment: EnvironmentSettings, env: Any, observation_space: gym.Space[Any], action_space: gym.Space[Any]
) -> Callable[[Any], Any] | None:
    """Return a function from the newest observation to a mask that the info lacks; None if there is no such mask."""
    if environment.action_mask or not environment.detect_action_masks or not Actuation(action_space).num_choices:
        return None
    for layer in layers(env):
        if callable(method := getattr(layer, _MASK_METHOD, None)):
            return lambda observation: method()
    if isinstance(layer, SyncVectorEnv | AsyncVectorEnv) and all(layer.call("has_wrapper_attr", _MASK_METHOD)):
        return lambda observation: list(layer.call(_MASK_METHOD))
    if isinstance(observation_space, gym.spaces.Dict) and MASK_KEY in observation_space.spaces:
        return lambda observation: observation[MASK_KEY]
    return None
