"""Wrapper for comparisons with learners that cannot use an action mask."""

from typing import Any, SupportsFloat

import gymnasium as gym


class WithoutMask(gym.Wrapper[Any, Any, Any, Any]):
    """Removes the action mask from the info."""

    def reset(self, **options: Any) -> tuple[Any, dict[str, Any]]:
        """Start an episode."""
        observation, info = self.env.reset(**options)
        del info["action_mask"]
        return observation, info

    def step(self, action: Any) -> tuple[Any, SupportsFloat, bool, bool, dict[str, Any]]:
        """Take an env step."""
        result = self.env.step(action)
        del result[-1]["action_mask"]
        return result
