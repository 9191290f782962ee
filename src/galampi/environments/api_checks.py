"""Checks the results of `reset` and `step` against gymnasium's API.

The checks of a step read the results of all simulators at once, because checking each value by itself takes longer than
the step of a small environment. For small arrays `np.count_nonzero` is faster than `all`.
"""

import functools
import numbers
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, Literal

import gymnasium as gym
import numpy as np

from galampi.environments.nan_check import InvalidResultError, check_finite_rewards
from galampi.environments.spaces.observation_encoding import shorten_value

_RESULTS = {"reset": (2, "(observation, info)"), "step": (5, "(observation, reward, terminated, truncated, info)")}


def add_result_checks(environment: gym.Env[Any, Any]) -> None:
    """Make an environment check its own results, before a wrapper unpacks them and raises a less helpful error."""
    for method in ("reset", "step"):
        setattr(environment, method, functools.partial(_call_checked, method, getattr(environment, method)))


def _call_checked(method: Literal["reset", "step"], call: Callable[..., Any], *arguments: Any, **settings: Any) -> Any:
    return check_result(method, call(*arguments, **settings))


def check_result(method: Literal["reset", "step"], result: Any) -> Any:
    """Return the result of `reset` or `step`; raise InvalidResultError if it does not have the required values."""
    length, wanted = _RESULTS[method]
    if type(result) is tuple and len(result) == length and type(result[-1]) is dict:
        return result  # Exact types are the fast case.
    if not isinstance(result, tuple) or len(result) != length:
        raise InvalidResultError(f"{method} returned {shorten_value(result)}; must be {wanted}")
    if not isinstance(result[-1], Mapping):
        raise InvalidResultError(f"the info that {method} returned is {shorten_value(result[-1])}; must be a dict")
    return result


def read_rewards(values: Sequence[Any] | np.ndarray) -> np.ndarray:
    """Return rewards [K] float32; raise InvalidResultError if one is not a number, or not finite in float32."""
    rewards = _as_array(values)
    if rewards is None or rewards.dtype.kind not in "biuf":
        for value in values:
            if not is_number(value):
                raise InvalidResultError(f"the reward is {shorten_value(value)}; must be a number")
        rewards = np.array([as_float(value) for value in values])
    check_finite_rewards(rewards)
    return rewards.astype(np.float32)


def read_flags(name: str, values: Sequence[Any] | np.ndarray) -> np.ndarray:
    """Return `terminated` or `truncated` [K] bool; raise InvalidResultError if a value is not a boolean."""
    flags = _as_array(values)
    if flags is None or flags.dtype.kind not in "biu":
        raise InvalidResultError(f"{name} is {shorten_value(values[0])}; must be true or false")
    return flags.astype(np.bool_, copy=False)


def read_mask(mask: Any, num_choices: int) -> np.ndarray:
    """Return an action mask as [num_choices] bool; raise InvalidResultError if it does not fit.

    The masks of a multi-discrete action are concatenated.
    """
    try:
        flat = np.asarray(mask).ravel()
    except Exception:  # Parts of different lengths, or values that are not numbers.
        try:
            flat = np.concatenate([np.asarray(part).ravel() for part in mask])
        except Exception:
            flat = np.zeros(0)
    if flat.shape != (num_choices,) or flat.dtype.kind not in "biuf":
        raise InvalidResultError(
            f"the action mask is {shorten_value(mask)}; must have a number for each of {num_choices} choices"
        )
    return flat.astype(np.bool_)


def read_info_numbers(info: Mapping[Any, Any]) -> dict[str, float]:
    """Return the numbers in the last info of an episode.

    The entries of `info["episode"]`, which `RecordEpisodeStatistics` writes, are named `episode.r` and so on.
    Such a name, and the text of a key that is no string, get a further `_` if another key has that name.
    """
    found = {key: as_float(value) for key, value in info.items() if isinstance(key, str) and is_number(value)}
    others = [(str(key), value) for key, value in info.items() if not isinstance(key, str)]
    if isinstance(statistics := info.get("episode"), Mapping):
        others += [(f"episode.{key}", value) for key, value in statistics.items()]
    for name, value in others:
        if is_number(value):
            found[next(free for k in count() if (free := name + "_" * k) not in found)] = as_float(value)
    return found


def is_number(value: Any) -> bool:
    """Return whether a value is one real number."""
    is_scalar_array = isinstance(value, np.ndarray) and value.ndim == 0 and value.dtype.kind in "biuf"
    return isinstance(value, numbers.Real | np.bool_) or is_scalar_array


def as_float(number: Any) -> float:
    """Return a number as a float; infinity if it is too large."""
    try:
        return float(number)
    except OverflowError:
        return float("inf") if number > 0 else -float("inf")


def _as_array(values: Sequence[Any] | np.ndarray) -> np.ndarray | None:
    """Return scalars as an array [K]; None if they are something else."""
    try:
        array = np.array(values)
    except Exception:  # A user's package may raise anything.
        return None
    return array if array.ndim == 1 else None
