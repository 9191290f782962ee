"""Finds the action mask of an environment: in the info, in the observation, or by a method `action_masks()`."""

from collections.abc import Callable, Mapping
from typing import Any

import gymnasium as gym
from gymnasium.vector import AsyncVectorEnv, SyncVectorEnv

from galampi.environments.nan_check import InvalidResultError
from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.observation_encoding import shorten_value
from galampi.environments.wrapper_chain import layers
from galampi.job import EnvironmentSettings

MASK_KEY = "action_mask"
"""Key of an action mask in an info, as in gymnasium, or in an observation, as in RLlib."""
LATE_MASK = "there is an action mask, but the first reset gave none; every reset must give one"
_MASK_METHOD = "action_masks"
"""Method that returns the action mask, as in sb3-contrib."""


class MaskSource:
    """The place of the action masks of a single or a vector environment.

    Attributes:
        is_info: Whether only the info can hold a mask.
    """

    def __init__(
        self,
        environment: EnvironmentSettings,
        env: Any,
        observation_space: gym.Space[Any],
        action_space: gym.Space[Any],
    ) -> None:
        self._key = environment.action_mask
        may_detect = environment.detect_action_masks and not self._key and Actuation(action_space).num_choices
        self._detected = _detect(env, observation_space) if may_detect else None
        self.is_info = not self._key and self._detected is None

    def find(self, observation: Any, info: Mapping[Any, Any], *, has_ended: bool = False) -> Any:
        """Return the mask as the environment gives it, or None. After the end of an episode none is detected."""
        if self._key:
            if not isinstance(observation, Mapping) or self._key not in observation:
                raise InvalidResultError(f"the observation has no {self._key!r}: {shorten_value(observation)}")
            return observation[self._key]
        mask = info.get(MASK_KEY)
        return self._detected(observation) if mask is None and self._detected and not has_ended else mask


def _detect(env: Any, observation_space: gym.Space[Any]) -> Callable[[Any], Any] | None:
    """Return a function from the newest observation to the mask of `action_masks()` or of the observation, or None."""
    for layer in layers(env):
        if callable(method := getattr(layer, _MASK_METHOD, None)):
            return lambda observation: method()
    if isinstance(layer, SyncVectorEnv | AsyncVectorEnv) and all(layer.call("has_wrapper_attr", _MASK_METHOD)):
        return lambda observation: list(layer.call(_MASK_METHOD))
    if isinstance(observation_space, gym.spaces.Dict) and MASK_KEY in observation_space.spaces:
        return lambda observation: observation[MASK_KEY]
    return None
