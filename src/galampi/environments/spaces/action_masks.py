"""Finds the action mask of an environment: in the info, in the observation, or by a method `action_masks()`."""

from collections.abc import Callable
from typing import Any

import gymnasium as gym
from gymnasium.vector import AsyncVectorEnv, SyncVectorEnv

from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.wrapper_chain import layers
from galampi.errors import UserError
from galampi.job import EnvironmentSettings

MASK_KEY = "action_mask"
"""Key of an action mask in an info, as in gymnasium, or in an observation, as in RLlib."""
_MASK_METHOD = "action_masks"
"""Method that returns the action mask, as in sb3-contrib."""


def find_mask_source(
    environment: EnvironmentSettings, env: Any, observation_space: gym.Space[Any], action_space: gym.Space[Any]
) -> Callable[[Any], Any] | None:
    """Return a function from the newest observation to the action mask, for environments with no mask in the info.

    The function calls `action_masks()` or reads the observation. Return None if the environment offers neither.
    """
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


def remove_action_mask(space: gym.Space[Any], environment: EnvironmentSettings) -> gym.Space[Any]:
    """Return an observation space without `environment.action_mask`; raise UserError if it has no such key."""
    key = environment.action_mask
    if not isinstance(space, gym.spaces.Dict) or key not in space.spaces:
        raise UserError(f"environment.action_mask is {key!r}; must be a key of the observations of {environment.id}")
    return gym.spaces.Dict({name: part for name, part in space.spaces.items() if name != key})
