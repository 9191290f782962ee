"""Walks the wrappers of an environment: gives them the job's env steps, and reads their running statistics."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import gymnasium as gym
import numpy as np
from gymnasium.vector import AsyncVectorEnv, VectorEnv

from galampi.errors import USER_CODE_ERRORS

_NORMALIZER = re.compile("Norm|Standardi|Scal|Whiten|RunningMeanStd|RunningStat|Welford|(Observation|Reward)Wrapper")
_MOMENT = re.compile(r"(^|_)(mean|avg|average|ema|mu|var|variance|std|sigma|m2)s?($|_)", re.IGNORECASE)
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


def read_statistics(env: Any) -> dict[str, bytes]:
    """Return the means and variances that wrappers normalise by, by the class name of their wrapper.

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


def join_statistics(statistics: Iterable[dict[str, bytes]]) -> dict[str, bytes]:
    """Concatenate the statistics of several simulators by the class name of their wrapper."""
    found: dict[str, list[bytes]] = {}
    for each in statistics:
        for name, values in each.items():
            found.setdefault(name, []).append(values)
    return {name: b"".join(values) for name, values in found.items()}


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
    """Yield the attributes with the names of moments. If a normaliser has none, any of its floats may be one."""
    attributes = getattr(holder, "__dict__", {})
    moments = [value for name, value in attributes.items() if _MOMENT.search(name)]
    # Some normalisers keep their moments in a member, and beside it the last observation or return.
    is_delegated = any(_MOMENT.search(name) for each in _members(holder) for name in getattr(each, "__dict__", ()))
    if not (moments or is_delegated) and re.search("Normali|Standardi|Whiten", type(holder).__name__):
        moments = [each for each in attributes.values() if isinstance(each, float | np.floating | np.ndarray)]
    for value in moments:
        for part in value.values() if isinstance(value, dict) else [value]:
            with suppress(*USER_CODE_ERRORS):
                yield np.asarray(part, np.float64).tobytes()
