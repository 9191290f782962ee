"""Converts a policy's actions to the actions of an environment, for every supported action space."""

import math
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments.observation_encoding import is_finite_bound
from galampi.errors import UserError


class Actuation:
    """Converts actions of a policy to those of one action space.

    For a Box the policy acts in numbers of about the same size, whatever the bounds. Where both bounds are finite,

        a = clip((high + low) / 2 + x (high - low) / 2, low, high)

    and elsewhere, or with `environment.scale_actions = false`, a = clip(x, low, high). The policy counts
    the discrete values of a MultiDiscrete space from 0.

    Attributes:
        shape: Shape of a policy's action: () or (k,).
        dtype: int64 or float32.
        min_values, sizes: Smallest discrete values, and their numbers of choices [*shape]; zeros for a Box.
        low, high: Bounds [k] of a Box.
        middle, half_range: Environment's action at x = 0, and its change from there to x = 1 [k], for a Box.
        num_choices: Number of outputs among which the policy chooses; 0 for a Box.
    """

    def __init__(self, space: gym.Space[Any], *, is_scaled: bool = True) -> None:
        """Choose the conversion for a space; raise UserError if it is not supported."""
        self._space = space
        if isinstance(space, gym.spaces.Discrete):
            self.sizes = np.array(space.n, np.int64)
        elif isinstance(space, gym.spaces.MultiDiscrete):
            self.sizes = space.nvec.ravel().astype(np.int64)
        elif isinstance(space, gym.spaces.MultiBinary):
            self.sizes = np.full(math.prod(space.shape), 2)
        elif isinstance(space, gym.spaces.Box) and space.low.size:
            self.sizes = np.zeros(space.low.size, np.int64)
            self.low, self.high = (bound.ravel().astype(np.float64) for bound in (space.low, space.high))
            is_bounded = (is_finite_bound(space, space.low) & is_finite_bound(space, space.high)).ravel() & is_scaled
            low, high = np.where(is_bounded, self.low, -1), np.where(is_bounded, self.high, 1)
            self.middle, self.half_range = (high + low) / 2, (high - low) / 2
        else:
            raise UserError(
                f"environment.id: the action space is a {type(space).__name__}; must be Discrete, MultiDiscrete, "
                "MultiBinary or a Box"
            )
        self.shape, self.num_choices = self.sizes.shape, int(self.sizes.sum())
        self.dtype = np.dtype(np.int64 if self.num_choices else np.float32)
        self.min_values = np.full(self.shape, space.start if isinstance(space, gym.spaces.Discrete) else 0, np.int64)
        self._max_values = self.min_values + self.sizes - 1

    def check(self, actions: np.ndarray) -> None:
        """Check a policy's actions [B, *shape].

        Raise ValueError if their shape is wrong, or one lies outside the space, and UserError if one is not finite.
        """
        if actions.shape[1:] != self.shape or not len(actions):
            raise ValueError(f"actions have shape {actions.shape}; must be {('B', *self.shape)}")
        if self.dtype.kind == "f":
            if np.count_nonzero(np.isfinite(actions)) < actions.size:
                raise UserError(
                    "an action of the policy is not finite: training has diverged; the learning rate may be too high, "
                    "or rewards too large (learner.reward_scale, learner.normalize_returns)"
                )
            return
        first, last = self.min_values, self._max_values
        if actions.dtype.kind not in "iu" or np.count_nonzero(actions < first) or np.count_nonzero(actions > last):
            raise ValueError(f"actions are {actions}; must be whole numbers from {first} to {last}")

    def clipped_share(self, actions: np.ndarray) -> float:
        """Return the share of numbers in a policy's actions [..., k] beyond the bounds; NaN unless a Box."""
        if self.num_choices:
            return math.nan
        wanted = self.middle + self.half_range * actions
        return float(np.mean((wanted < self.low) | (wanted > self.high)))

    def examples(self, num_envs: int, masks: np.ndarray | None) -> np.ndarray:
        """Return the first allowed actions [B, *shape] of a policy by masks [B, n]; the middle of a Box."""
        if masks is None:
            return np.full((num_envs, *self.shape), self.min_values, self.dtype)
        firsts = [part.argmax(axis=1) for part in np.split(masks, np.cumsum(self.sizes)[:-1], axis=1)]
        return np.stack(firsts, axis=1).reshape(num_envs, *self.shape) + self.min_values

    def __call__(self, actions: np.ndarray) -> Any:
        """Return the environment's actions for one action [*shape] of a policy, or for several [B, *shape]."""
        space = self._space
        assert space.shape is not None
        if isinstance(space, gym.spaces.Discrete):
            return np.asarray(actions).astype(space.dtype)[()]
        shape = actions.shape[:-1] + space.shape
        if isinstance(space, gym.spaces.Box):
            # np.clip takes three times as long for a small array.
            actions = np.minimum(np.maximum(self.middle + self.half_range * actions, self.low), self.high)
            if space.dtype is not None and space.dtype.kind == "f":
                return actions.reshape(shape).astype(space.dtype)
            # The largest integers are no floats, so that conversion may go beyond a bound.
            return np.clip(np.rint(actions).reshape(shape).astype(space.dtype), space.low, space.high)
        start = space.start if isinstance(space, gym.spaces.MultiDiscrete) else 0
        return (actions.reshape(shape) + start).astype(space.dtype)
