"""Converts a policy's actions to the actions of an environment, for every supported action space."""

import math
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from functools import reduce
from operator import getitem
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments.api_checks import is_number, read_mask
from galampi.environments.nan_check import InvalidResultError
from galampi.environments.spaces.observation_encoding import (
    Keys,
    is_finite_bound,
    leaves,
    nest,
    part_name,
    shorten_value,
)
from galampi.errors import UserError

_SUPPORTED = "must be Discrete, MultiDiscrete, MultiBinary, Box, or a Dict or Tuple of these"


class ActionPart:
    """Converts k columns of a policy's action to one part (a leaf) of the action space.

    For a Box with finite bounds, the policy's x in [-1, 1] covers the range of the environment's action a:

        a = clip((high + low) / 2 + x (high - low) / 2, low, high)

    With an infinite bound, or with `environment.scale_actions = false`, a = clip(x, low, high). The policy numbers
    discrete choices from 0.

    Attributes:
        keys, name: Path of the part in the action space, and as text, such as `arm.grip`.
        sizes: Number of choices of each discrete value [k]; zeros for a Box.
        starts: Smallest discrete values [k].
        low, high: Bounds [k] of a Box.
        is_scaled: Whether x in [-1, 1] covers the range of each value [k], for a Box.
        middle, half_range: Environment's action at x = 0, and its change from there to x = 1 [k], for a Box.
        columns, outputs: Slices of this part in a policy's action, and in the network's outputs.
    """

    def __init__(self, keys: Keys, space: gym.Space[Any], *, is_scaled: bool) -> None:
        self.keys, self.name, self.space = keys, part_name(keys) or "action", space
        self.is_continuous = isinstance(space, gym.spaces.Box)
        self.columns = self.outputs = slice(0)
        self._shape = space.shape or ()
        self.starts = self.sizes = np.zeros(math.prod(self._shape), np.int64)
        if isinstance(space, gym.spaces.Discrete | gym.spaces.MultiDiscrete):
            sizes = space.n if isinstance(space, gym.spaces.Discrete) else space.nvec
            self.sizes, self.starts = (np.ravel(each).astype(np.int64) for each in (sizes, space.start))
        elif isinstance(space, gym.spaces.MultiBinary):
            self.sizes = self.sizes + 2
        elif isinstance(space, gym.spaces.Box):
            self.low, self.high = (bound.ravel().astype(np.float64) for bound in (space.low, space.high))
            is_bounded = is_finite_bound(space, space.low) & is_finite_bound(space, space.high)
            self.is_scaled = is_bounded.ravel() & is_scaled
            low, high = np.where(self.is_scaled, self.low, -1), np.where(self.is_scaled, self.high, 1)
            self.middle, self.half_range = (high + low) / 2, (high - low) / 2
        else:
            subject = f"action {self.name!r}" if keys else "the action space"
            raise UserError(f"environment.id: {subject} is a {type(space).__name__}; {_SUPPORTED}")

    def __call__(self, numbers: np.ndarray) -> Any:
        """Return the environment's actions [..., *shape] for numbers [..., k]."""
        space: Any = self.space
        shape = numbers.shape[:-1] + self._shape
        if not self.is_continuous:
            return (numbers.astype(np.int64) + self.starts).reshape(shape).astype(space.dtype)[()]
        # np.clip takes three times as long for a small array.
        numbers = np.minimum(np.maximum(self.middle + self.half_range * numbers, self.low), self.high)
        if space.dtype.kind == "f":
            return numbers.reshape(shape).astype(space.dtype)
        # A float cannot represent the largest integers exactly, so rounding may exceed a bound.
        return np.clip(np.rint(numbers).reshape(shape).astype(space.dtype), space.low, space.high)

    def invert(self, action: Any) -> np.ndarray:
        """Return the numbers [k] float64 for this part of an environment's action, or raise InvalidResultError."""
        with suppress(LookupError, RuntimeError, TypeError, ValueError):
            given = np.asarray(reduce(getitem, self.keys, action))
            values = given.astype(np.float64, casting="same_kind").reshape(self.sizes.shape)
            if self.is_continuous and np.isfinite(values).all():
                return np.asarray((values - self.middle) / np.where(self.half_range, self.half_range, 1))
            if ((values >= self.starts) & (values < self.starts + self.sizes) & (values == values.round())).all():
                return np.asarray(values - self.starts)
        part = f"have {self.name!r} in" if self.keys else "lie in"
        raise InvalidResultError(
            f"its action is {shorten_value(action)}; must {part} {' '.join(str(self.space).split())}"
        )

    def count_clipped(self, numbers: np.ndarray) -> int:
        """Return how many of the numbers [..., k] lie beyond the bounds of a Box."""
        wanted = self.middle + self.half_range * numbers
        return int(np.count_nonzero((wanted < self.low) | (wanted > self.high)))


class Actuation:
    """Converts a policy's action arrays to the environment's actions, and reads action masks.

    A Discrete action needs no conversion. For any other space a policy's action is a flat row: the discrete parts,
    then the continuous parts, each sorted by name. A policy thus does not depend on the order of a Dict's keys.

    Attributes:
        parts: Parts in the order of a row.
        shape: Shape of a policy's action: () or (k,).
        dtype: int64 if all parts are discrete, else float32.
        min_values, sizes: Smallest discrete values, and their numbers of choices [*shape]; zeros for continuous ones.
        num_choices: Length of an action mask, with one entry for each output of the policy; 0 if no part is discrete.
            The entries of continuous outputs are always true.
        is_nested: Whether the space is a Dict or Tuple.
        is_scaled: Whether a value is continuous, and [-1, 1] covers its range [*shape].
    """

    def __init__(self, space: gym.Space[Any], *, is_scaled: bool = True) -> None:
        """Choose the conversion for a space; raise UserError if it is not supported."""
        self._space, self.is_nested = space, isinstance(space, gym.spaces.Dict | gym.spaces.Tuple)
        self._by_keys = {keys: ActionPart(keys, leaf, is_scaled=is_scaled) for keys, leaf in leaves(space)}
        self.parts = sorted(self._by_keys.values(), key=_row_order)
        num_columns = num_outputs = 0
        for part in self.parts:
            part.columns = slice(num_columns, num_columns := num_columns + part.sizes.size)
            part.outputs = slice(num_outputs, num_outputs := num_outputs + int(np.maximum(part.sizes, 1).sum()))
        if not num_columns:
            raise UserError(f"environment.id: the action space is an empty {type(space).__name__}")
        # For each path, the output indices of all discrete choices below it. A flat mask lists them in this order.
        choices: dict[Keys, list[int]] = defaultdict(list)
        for keys, part in self._by_keys.items():
            for depth in range(0 if part.is_continuous else len(keys) + 1):
                choices[keys[:depth]] += range(part.outputs.start, part.outputs.stop)
        self._choices = {keys: np.array(outputs, np.int64) for keys, outputs in choices.items()}
        self.shape = () if isinstance(space, gym.spaces.Discrete) else (num_columns,)
        self.sizes = np.concatenate([part.sizes for part in self.parts]).reshape(self.shape)
        self.num_choices = num_outputs if self.sizes.any() else 0
        self.dtype = np.dtype(np.int64 if self.sizes.all() else np.float32)
        self.min_values = np.full(self.shape, 0 if self.shape else self.parts[0].starts[0], np.int64)
        self._max_values = self.min_values + self.sizes - 1
        self._num_discrete = int(np.count_nonzero(self.sizes))
        scaled = [part.is_scaled if part.is_continuous else part.sizes < 0 for part in self.parts]
        self.is_scaled = np.concatenate(scaled).reshape(self.shape)

    @property
    def policy_space(self) -> gym.Space[Any]:
        """Actions as a policy sees them: Discrete from 0, a flat MultiDiscrete, a flat Box, or a Tuple of the last two.

        The Box is [-1, 1] where that covers the environment's range, and else unbounded.
        """
        if not self.shape:
            return gym.spaces.Discrete(int(self.sizes))
        parts: list[gym.Space[Any]] = []
        if self._num_discrete:
            parts.append(gym.spaces.MultiDiscrete(self.sizes[: self._num_discrete]))
        if len(high := np.where(self.is_scaled, 1, np.inf)[self._num_discrete :].astype(np.float32)):
            parts.append(gym.spaces.Box(-high, high))
        return parts[0] if len(parts) == 1 else gym.spaces.Tuple(parts)

    def check(self, actions: np.ndarray) -> None:
        """Check a policy's actions [B, *shape].

        Raise ValueError if their shape is wrong, or one lies outside the space, and UserError if one is not finite.
        """
        if actions.shape[1:] != self.shape or not len(actions):
            raise ValueError(f"actions have shape {actions.shape}; must be {('B', *self.shape)}")
        first, last, is_whole = self.min_values, self._max_values, actions.dtype.kind in "iu"
        if self.dtype.kind == "f":
            if np.count_nonzero(np.isfinite(actions)) < actions.size:
                raise UserError(
                    "an action of the policy is not finite: training has diverged; the learning rate may be too high, "
                    "or rewards too large (learner.reward_scale, learner.normalize_returns)"
                )
            if not self._num_discrete:
                return
            actions, first, last = (each[..., : self._num_discrete] for each in (actions, first, last))
            is_whole = not np.count_nonzero(actions % 1)
        if not is_whole or np.count_nonzero(actions < first) or np.count_nonzero(actions > last):
            raise ValueError(f"actions are {actions}; must be whole numbers from {first} to {last}")

    def clipped_share(self, actions: np.ndarray) -> float:
        """Return the fraction of continuous values in actions [..., k] that are clipped; NaN for discrete actions."""
        if self.dtype.kind != "f":
            return math.nan
        num_clipped = sum(part.count_clipped(actions[..., part.columns]) for part in self.parts if part.is_continuous)
        return num_clipped / actions[..., self._num_discrete :].size

    def examples(self, num_envs: int, masks: np.ndarray | None) -> np.ndarray:
        """Return valid actions [B, *shape]: the first choice that masks [B, n] allow, or the middle of a Box."""
        if masks is None:
            return np.full((num_envs, *self.shape), self.min_values, self.dtype)
        firsts = [part.argmax(axis=1) for part in np.split(masks, np.cumsum(np.maximum(self.sizes, 1))[:-1], axis=1)]
        actions: np.ndarray = np.stack(firsts, axis=1).reshape(num_envs, *self.shape) + self.min_values
        return actions.astype(self.dtype)

    def read_mask(self, mask: Any) -> np.ndarray:
        """Return an environment's action mask as [num_choices] bool; raise InvalidResultError if it does not fit.

        The mask of a Dict or Tuple is nested or flat. A nested mask has the keys of the space; None or a missing key
        allows every choice of that part. A flat mask lists the choices of the discrete parts in the order of the space.
        """
        if not self.is_nested or not self.num_choices:
            return read_mask(mask, self.num_choices)
        allowed = np.ones(self.num_choices, np.bool_)
        self._fill_mask(allowed, self._space, (), mask)
        return allowed

    def _fill_mask(self, allowed: np.ndarray, space: gym.Space[Any], keys: Keys, mask: Any) -> None:
        if mask is None or keys not in self._choices:
            return
        if isinstance(space, gym.spaces.Dict) and isinstance(mask, Mapping):
            for key, part_mask in mask.items():
                if key not in space.spaces:
                    raise InvalidResultError(
                        f"the action mask has {key!r}; must have keys of the action, {list(space.spaces)}"
                    )
                self._fill_mask(allowed, space[key], (*keys, key), part_mask)
        elif isinstance(space, gym.spaces.Tuple) and _is_sequence_of_masks(mask, len(space)):
            for key, part_mask in enumerate(mask):
                self._fill_mask(allowed, space[key], (*keys, key), part_mask)
        else:
            allowed[self._choices[keys]] = read_mask(mask, len(self._choices[keys]))

    def __call__(self, actions: np.ndarray) -> Any:
        """Return the environment's action for a policy's [*shape], or a vector environment's for [B, *shape]."""
        if not self.shape:
            return np.asarray(actions).astype(self._space.dtype)[()]
        if not self.is_nested:
            return self.parts[0](actions)
        values = {part.keys: part(actions[..., part.columns]) for part in self.parts}
        return nest(self._space, values.__getitem__)

    def invert(self, action: Any) -> np.ndarray:
        """Return the policy's action [*shape] for an environment's; raise InvalidResultError if it is none.

        Numbers beyond the bounds of a Box are allowed, and clipped as a policy's are.
        """
        row = np.concatenate([part.invert(action) for part in self.parts]).reshape(self.shape) + self.min_values
        return np.asarray(row, np.float64 if self.dtype.kind == "f" else self.dtype)

    def zero(self) -> np.ndarray:
        """Return the policy's action that is 0 for the environment; raise InvalidResultError if there is none."""
        if any(part.is_continuous and ((part.low > 0) | (part.high < 0)).any() for part in self.parts):
            raise InvalidResultError(f"0 lies outside {' '.join(str(self._space).split())}")
        return self.invert(nest(self._space, lambda keys: np.zeros_like(self._by_keys[keys].sizes)))

    def allows(self, mask: np.ndarray, action: np.ndarray) -> bool:
        """Return whether a mask [num_choices] allows a policy's action. A mask without any choice allows all."""
        masks = np.split(mask, np.cumsum(self.sizes))[: self._num_discrete]
        choices = np.ravel(action - self.min_values)
        return all(own[int(choice)] or not own.any() for own, choice in zip(masks, choices, strict=False))

    def by_name(self, action: np.ndarray) -> dict[str, float]:
        """Return the environment's numbers for a policy's action, by names such as `action[2]` or `action.grip`."""
        named, row = dict[str, float](), np.ravel(action - self.min_values)
        for part in self.parts:
            name, values = f"action.{part.name}" if part.keys else "action", np.ravel(part(row[part.columns]))
            named |= {name + f"[{k}]" * (len(values) > 1): float(value) for k, value in enumerate(values)}
        return named

    def each(self, actions: np.ndarray) -> Any:
        """Convert a policy's actions [B, *shape] to a sequence with one action for each single environment."""
        if not self.is_nested:
            return self(actions)
        rows = zip(*(part(actions[:, part.columns]) for part in self._by_keys.values()), strict=True)
        return [nest(self._space, dict(zip(self._by_keys, row, strict=True)).__getitem__) for row in rows]


def _row_order(part: ActionPart) -> tuple[Any, ...]:
    return part.is_continuous, [(0, key) if isinstance(key, int) else (1, str(key)) for key in part.keys]


def _is_sequence_of_masks(mask: Any, length: int) -> bool:
    return isinstance(mask, tuple | list) and len(mask) == length and not all(map(is_number, mask))
