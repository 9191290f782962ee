"""Reads the means and variances that the wrappers of an environment normalise by."""

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import numpy as np
from gymnasium.vector import AsyncVectorEnv

from galampi.errors import USER_CODE_ERRORS

_NORMALIZER = re.compile("Norm|Standardi|Scal|Whiten|RunningMeanStd|RunningStat|Welford|(Observation|Reward)Wrapper")
_MOMENT = re.compile(r"(^|_)(mean|mu|var|variance|std|sigma|m2)s?($|_)", re.IGNORECASE)


def read_statistics(env: Any) -> dict[str, bytes]:
    """Return the values of the statistics, by the class name of their wrapper.

    They are found by the names of classes and attributes, so they may also be constants.
    """
    found: dict[str, bytes] = {}
    for layer, is_wrapper in _walk(env, set()):
        holders = [(layer, [layer] * is_wrapper), *((each, [each, *[layer] * is_wrapper]) for each in _members(layer))]
        for holder, named in holders:
            if any(_NORMALIZER.search(base.__name__) for each in named for base in type(each).__mro__):
                for values in _read_moments(holder):
                    found[type(layer).__name__] = found.get(type(layer).__name__, b"") + values
    return found


def _walk(env: Any, seen: set[int]) -> Iterator[tuple[Any, bool]]:
    """Yield an environment and those that it holds, of any library, and whether each holds another."""
    seen.add(id(env))
    inner = [each for each in _members(env) if hasattr(type(each), "step") and hasattr(type(each), "reset")]
    yield env, bool(inner)
    for each in inner:
        if id(each) not in seen:
            yield from _walk(each, seen)


def _members(layer: Any) -> list[Any]:
    """Return the attributes of an object, with the first item in place of a list or dict."""
    if isinstance(layer, AsyncVectorEnv):  # Its environments are in other processes.
        names = (name for name in ("obs_rms", "return_rms") if all(layer.call("has_wrapper_attr", name)))
        return [layer.get_attr(name)[0] for name in names]
    members = (each.values() if isinstance(each, dict) else each for each in getattr(layer, "__dict__", {}).values())
    return [next(iter(each), None) if isinstance(each, list | type({}.values())) else each for each in members]


def _read_moments(holder: Any) -> Iterator[bytes]:
    for name, value in getattr(holder, "__dict__", {}).items():
        if _MOMENT.search(name):
            for part in value.values() if isinstance(value, dict) else [value]:
                with suppress(*USER_CODE_ERRORS):
                    yield np.asarray(part, np.float64).tobytes()
