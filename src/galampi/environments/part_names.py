"""Matches the spaces of a stored policy with an environment, by the names of their parts (the leaves of a space).

Two Dict spaces compare equal whatever the order of their keys, but that order decides the columns of an encoded
observation. So a run records its parts in their order, and each later environment is brought into that order.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments.action_encoding import Actuation
from galampi.environments.observation_encoding import Encoding, Keys, Part, leaves, part_name
from galampi.errors import UserError


def describe_parts(observation_space: gym.Space[Any], action_space: gym.Space[Any]) -> str:
    """Return name and form of each part of observations and actions, in the policy's order, as JSON."""
    parts = {part_name(part.keys): part for part in Encoding(observation_space).parts}
    observation_forms = {name: part.form for name, part in parts.items()}
    action_forms = {
        part_name(part.keys): f"a vector of {part.sizes.size}"
        if part.is_continuous
        else f"a choice among {part.sizes.tolist()}"
        for part in Actuation(action_space).parts
    }
    return json.dumps(
        {"observation": observation_forms, "action": action_forms, "layout": [*map(_layout, parts.values())]}
    )


def _layout(part: Part) -> tuple[Keys, str, tuple[int, ...]]:
    if part.kind == "image":
        return part.keys, "bytes" if part.scale == 1 / 255 else "image", part.value_shape
    return part.keys, "numbers" if part.is_numeric else "bits", part.shape


def stand_in_space(parts: str) -> gym.Space[Any]:
    """Build an observation space from recorded `parts` that gives the same network as in training."""
    spaces: dict[str, Callable[[tuple[int, ...]], gym.Space[Any]]] = {
        "bytes": lambda shape: gym.spaces.Box(0, 255, shape, np.uint8),
        "image": lambda shape: gym.spaces.Box(0, 1, shape),
        "numbers": lambda shape: gym.spaces.Box(-np.inf, np.inf, shape),
        "bits": gym.spaces.MultiBinary,
    }
    whole = gym.spaces.Dict()
    for keys, kind, shape in json.loads(parts)["layout"]:
        inner: Any = whole
        for key in keys[:-1]:
            inner = inner.spaces.setdefault(key, gym.spaces.Dict())
        inner[keys[-1]] = spaces[kind](tuple(shape))
    return whole


def drop_parts(space: gym.Space[Any], names: Sequence[str], keys: Keys = ()) -> gym.Space[Any]:
    """Return a space without the keys that have these names."""
    if isinstance(space, gym.spaces.Tuple):
        return gym.spaces.Tuple(drop_parts(part, names, (*keys, key)) for key, part in enumerate(space.spaces))
    if not isinstance(space, gym.spaces.Dict):
        return space
    kept = [key for key in space if part_name((*keys, key)) not in names]
    parts = [(key, drop_parts(space[key], names, (*keys, key))) for key in kept]
    return gym.spaces.Dict([(key, part) for key, part in parts if any(leaves(part))])


def match_parts(parts: str, observation_space: gym.Space[Any], action_space: gym.Space[Any]) -> gym.Space[Any]:
    """Reorder the keys of an observation space to match `parts`, the result of `describe_parts`, unless it is empty.

    Raise UserError if the spaces have other parts. An observation without named parts, such as a flattened one, is not
    checked here; a wrong size fails when the parameters are loaded.
    """
    if not parts:
        return observation_space
    trained, given = json.loads(parts), json.loads(describe_parts(observation_space, action_space))
    _check_forms("action", given["action"], trained["action"])
    if "" in given["observation"] or "" in trained["observation"]:
        return observation_space
    _check_forms("observation", given["observation"], trained["observation"])
    return _reorder(observation_space, {name: place for place, name in enumerate(trained["observation"])})


def _check_forms(subject: str, given: dict[str, str], trained: dict[str, str]) -> None:
    if given.keys() != trained.keys():
        found, expected = (
            "no parts" if "" in each else ", ".join(map(repr, sorted(each))) for each in (given, trained)
        )
        raise UserError(f"the environment's {subject} has {found}; the policy's has {expected}")
    for name, form in given.items():
        if form != trained[name]:
            named = f"{subject} {name!r}" if name else subject
            raise UserError(f"the environment's {named} is {form}; the policy's is {trained[name]}")


def _reorder(space: gym.Space[Any], places: dict[str, int], keys: Keys = ()) -> gym.Space[Any]:
    if isinstance(space, gym.spaces.Tuple):
        return gym.spaces.Tuple(_reorder(part, places, (*keys, key)) for key, part in enumerate(space.spaces))
    if not isinstance(space, gym.spaces.Dict):
        return space

    def place(key: str) -> int:
        # Empty parts are not recorded; they sort first.
        return max((places.get(part_name(path), -1) for path, _ in leaves(space[key], (*keys, key))), default=-1)

    # gymnasium sorts a dict, but not a list.
    return gym.spaces.Dict([(key, _reorder(space[key], places, (*keys, key))) for key in sorted(space, key=place)])
