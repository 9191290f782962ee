"""Matches the spaces of a stored policy with an environment, by the names of their parts (the leaves of a space).

Two Dict spaces compare equal whatever the order of their keys, but that order decides the columns of an encoded
observation. So a run records its parts in their order, and each later environment is brought into that order.
"""

import json
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments.spaces.action_encoding import ActionPart, Actuation
from galampi.environments.spaces.observation_encoding import Encoding, Keys, OneHot, Part, leaves, part_name
from galampi.errors import UserError


def describe_parts(observation_space: gym.Space[Any], action_space: gym.Space[Any]) -> str:
    """Return name, form and bounds of each part of observations and actions, in the policy's order, as JSON."""
    parts = {part_name(part.keys): part for part in Encoding(observation_space).parts}
    observation_forms = {name: part.form for name, part in parts.items()}
    action_forms = {
        part_name(part.keys): f"a vector of {part.sizes.size}"
        if part.is_continuous
        else f"a choice among {part.sizes.tolist()}"
        for part in Actuation(action_space).parts
    }
    bounds = {
        "observation": {name: _observation_bounds(part) for name, part in parts.items()},
        "action": {part_name(part.keys): _action_bounds(part) for part in Actuation(action_space).parts},
    }
    layout = [*map(_layout, parts.values())]
    return json.dumps({"observation": observation_forms, "action": action_forms, "layout": layout, "bounds": bounds})


def has_bounds(parts: str) -> bool:
    """Return whether `parts` are known, and have the bounds, which runs of earlier releases do not record."""
    return bool(parts) and "bounds" in json.loads(parts)


def _observation_bounds(part: Part) -> str:
    """Describe the bounds by which a part is encoded. Those of real numbers are not used."""
    if isinstance(part, OneHot):
        return f"counts from {_describe_numbers(part.starts)}"
    high = part.low + part.range / part.scale
    if not part.low.any() and (high == 1).all():
        return "is taken as it is"
    return f"is scaled from {_describe_numbers(part.low)} to {_describe_numbers(high)}"


def _action_bounds(part: ActionPart) -> str:
    if not part.is_continuous:
        return f"counts from {_describe_numbers(part.starts)}"
    kind = "whole numbers" if np.dtype(part.space.dtype).kind in "iub" else "numbers"
    return f"has {kind} from {_describe_numbers(part.low)} to {_describe_numbers(part.high)}"


def _describe_numbers(values: np.ndarray) -> str:
    """Return a short text that is equal for equal numbers. Runs store it, so it must not change."""
    distinct, places = np.unique(values, return_inverse=True)
    texts = [
        f"{each:.0f}" if each.is_integer() and abs(each) < 2**53 else f"{each:.6g}" for each in map(float, distinct + 0)
    ]
    if len(texts) == 1:
        return texts[0]
    listed = f"[{', '.join(texts[place] for place in places.ravel())}]"
    return listed if values.size <= 8 else f"[{texts[0]} ... {texts[-1]}, checksum {zlib.crc32(listed.encode()):08x}]"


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

    Raise UserError if the spaces have other parts, forms or bounds. A flattened observation may stand in for its parts
    or its one-hot columns; a wrong size then fails when the parameters are loaded.
    """
    if not parts:
        _check_names_differ("observation", observation_space)
        _check_names_differ("action", action_space)
        return observation_space
    trained, given = json.loads(parts), json.loads(describe_parts(observation_space, action_space))
    _check_parts("action", given, trained)
    plain = [each["observation"].get("") for each in (given, trained)]
    if any(plain) and len({form and form.split()[1] for form in plain}) > 1:
        return observation_space
    _check_parts("observation", given, trained)
    return _reorder(observation_space, {name: place for place, name in enumerate(trained["observation"])})


def _check_names_differ(subject: str, space: gym.Space[Any]) -> None:
    for name, count in Counter(part_name(keys) for keys, _ in leaves(space)).items():
        if count > 1:
            raise UserError(f"two parts of the environment's {subject} have the name {name!r}; rename one of its keys")


def _check_parts(subject: str, given: dict[str, Any], trained: dict[str, Any]) -> None:
    """Raise UserError if the parts of the `observation` or `action` differ in their names, forms or recorded bounds."""
    forms, trained_forms = given[subject], trained[subject]
    if forms.keys() != trained_forms.keys():
        found, expected = (
            "no parts" if "" in each else ", ".join(map(repr, sorted(each))) for each in (forms, trained_forms)
        )
        raise UserError(f"the environment's {subject} has {found}; the policy's has {expected}")
    bounds, trained_bounds = given["bounds"][subject], trained.get("bounds", given["bounds"])[subject]
    for name, form in forms.items():
        named = f"{subject} {name!r}" if name else subject
        if form != trained_forms[name]:
            raise UserError(f"the environment's {named} is {form}; the policy's is {trained_forms[name]}")
        if bounds[name] != trained_bounds[name]:
            raise UserError(
                f"the environment's {named} {bounds[name]}; the policy's {trained_bounds[name]}: give it the bounds "
                "of training, for example by a wrapper"
            )


def without_bounds(parts: str) -> str:
    """Return `parts` that match spaces with any bounds."""
    return parts and json.dumps({key: value for key, value in json.loads(parts).items() if key != "bounds"})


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
