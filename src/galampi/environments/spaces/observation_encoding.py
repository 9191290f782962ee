"""Encodes observations of any supported gymnasium space as one array.

An image keeps its shape, channels first. A vector becomes a row of float32, or of uint8 if it holds bytes or booleans.
Discrete values, bits and spaces with several parts become one row of float32; `Encoding.parts` says which columns hold
which part. A discrete value with `n` choices takes `n` one-hot columns. An image inside a Dict or Tuple is flattened.
"""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

import gymnasium as gym
import numpy as np

from galampi.environments.nan_check import InvalidResultError, check_finite_observation
from galampi.errors import UserError

MAX_CATEGORIES = 65_536
"""Maximum number of one-hot columns for a discrete observation."""
MAX_BOUND = 1e30
"""Larger bounds count as infinite: some environments write the largest number of a type instead."""
_MIN_IMAGE_SIDE = 8
"""Minimum side of a 2-D Box with finite bounds that counts as an image. Other 2-D Boxes are flattened."""
_MAX_LIKELY_CHANNELS = 16

Keys = tuple[str | int, ...]
"""Path of a part through the Dict and Tuple spaces around it."""


class Encoding:
    """Encodes observations of one space.

    Attributes:
        shape: Shape of an encoded observation: channels, height and width of an image, or the length of a row.
        dtype: uint8 for an image or vector of bytes, else float32.
        scale: Factor that brings bytes into [0, 1]; the network applies it. 1 for float32.
        parts: One part with the shape of the image or vector, or several parts of a row.
    """

    def __init__(self, space: gym.Space[Any]) -> None:
        """Choose an encoding for a space; raise UserError if the space, or a part of it, is not supported."""
        self.parts = tuple(part for keys, leaf in leaves(space) for part in _parts(keys, leaf))
        if not self.parts:
            raise UserError(f"environment.id: the observation space {type(space).__name__} is empty")
        self._space = space
        self._is_box = len(self.parts) == 1 and isinstance(space, gym.spaces.Box)
        self.shape: tuple[int, ...] = (_assign_columns(self.parts),)
        self.dtype, self.scale = np.dtype(np.float32), 1.0
        if self._is_box:
            self.shape, self.dtype, self.scale = self.parts[0].shape, self.parts[0].dtype, self.parts[0].scale

    def __call__(self, observation: Any) -> np.ndarray:
        """Encode one observation; see `batch`."""
        encoded: np.ndarray = self.batch([observation])[0]
        return encoded

    def batch(self, observations: Sequence[Any] | np.ndarray) -> np.ndarray:
        """Encode N observations as an array [N, *shape]; a view of `observations` if that is a suitable array.

        Raise InvalidResultError if an observation does not fit the space, or is not finite.
        """
        if self._is_box:
            return self.parts[0].encode(observations)
        return self._join_parts(len(observations), lambda part: [part.find_value(each) for each in observations])

    def stacked(self, observations: Any, num_envs: int) -> np.ndarray:
        """Encode the observations of a vector environment, whose parts are arrays [N, ...], as a new array [N, *shape].

        Raise InvalidResultError if they do not fit the space, or are not finite.
        """
        if self._is_box:
            return np.array(self.parts[0].encode(check_num_rows("", observations, num_envs)))
        return self._join_parts(
            num_envs, lambda part: check_num_rows(part.subject, part.find_value(observations), num_envs)
        )

    def _join_parts(self, num_rows: int, find_values: Callable[[Part], Any]) -> np.ndarray:
        rows = np.empty((num_rows, *self.shape), np.float32)
        for part in self.parts:
            values = find_values(part)
            try:
                encoded = part.encode(values)
            except InvalidResultError as error:
                raise error.about(part.subject) from None
            rows[:, part.columns] = encoded.reshape(num_rows, -1) * np.float32(part.scale)
        return rows

    def any_batch(self, observations: Any) -> np.ndarray:
        """Encode a list of N observations, or N observations in the layout of a vector environment."""
        if isinstance(observations, list):
            return self.batch(observations)
        return self.stacked(observations, len(self.parts[0].find_value(observations)))

    def decode(self, encoded: np.ndarray) -> Any:
        """Undo `stacked`, but for the rounding to float32."""
        rows = encoded.reshape(len(encoded), -1)
        values = {
            part.keys: part.decode(rows[:, part.columns] * extent.ravel() + low.ravel())
            for part, (low, extent) in zip(self.parts, self.low_and_range, strict=True)
        }
        return nest(self._space, lambda keys: values.get(keys, rows[:, :0]))

    @property
    def low_and_range(self) -> list[tuple[np.ndarray, np.ndarray]]:
        """`(low, range)` of each part, [*shape] each: `batch` encodes x as (x - low) / range."""
        return [(part.low, part.range if self._is_box else part.range / part.scale) for part in self.parts]

    @property
    def cycles(self) -> np.ndarray:
        """[2, D] float32: the lower bound of each encoded value, and its period if it were an angle; 0 if unbounded."""
        cycles = []
        for part, (low, extent) in zip(self.parts, self.low_and_range, strict=True):
            bounds = part.space.low, part.space.high
            first, last = (np.where(is_finite_bound(part.space, each), each.astype(float), np.nan) for each in bounds)
            period = last - first + (part.value_dtype.kind != "f")  # After 359 degrees comes 0.
            cycles.append(np.nan_to_num([first.ravel() - low.ravel(), period.ravel()] / extent.ravel()))
        return np.hstack(cycles, dtype=np.float32)

    @property
    def is_image(self) -> bool:
        """Whether an encoded observation is an image rather than a row."""
        return len(self.shape) == 3

    @property
    def images(self) -> list[tuple[int, ...]]:
        """Channels, height and width of each part that is an image."""
        return [part.shape for part in self.parts if part.kind == "image"]

    def normalized(self) -> Encoding:
        """Return a copy for normalised observations, which are float32 and need no scale."""
        other = copy.copy(self)
        other.dtype, other.scale = np.dtype(np.float32), 1.0
        return other

    def of_parts(self, parts: Sequence[Part]) -> Encoding:
        """Return the encoding of a row that holds only some of the parts."""
        other = copy.copy(self)
        other.parts = tuple(map(copy.copy, parts))
        other.shape = (_assign_columns(other.parts),)
        return other

    @property
    def channels_last(self) -> bool:
        """Whether the observation space is an image with its channels last."""
        return self._is_box and self.parts[0].channels_last

    @property
    def indices(self) -> np.ndarray:
        """For each encoded value [*shape], its index in the flattened observation; for a single Box."""
        numbers = np.arange(math.prod(self.shape))
        return self.parts[0].arrange_axes(numbers)[0] if self._is_box else numbers


class Part:
    """Encodes one part (a leaf) of an observation space: a Box or a MultiBinary.

    Attributes:
        name: Path of keys, such as `camera` or `arm.joints`; `observation` if the space is not nested.
        subject: The name in messages; empty if the space is not nested.
        kind: Image or vector.
        shape: Channels, height and width of an image; length of a vector.
        space: The Box.
        value_shape, value_dtype: Shape and type of the environment's value.
        columns: Columns of a row that hold the part.
        low, range: A value x is encoded as (x - low) / range, [*shape] each; `scale` applies afterwards.
        is_numeric: Whether the part is a vector from a Box, rather than an image, bits or one-hot columns.
    """

    def __init__(self, keys: Keys, space: gym.spaces.Box, *, is_image: bool = False, is_numeric: bool = True) -> None:
        self.keys, self.name = keys, part_name(keys) or "observation"
        self.subject = repr(self.name) if keys else ""
        self.kind: Literal["image", "vector"] = "image" if is_image else "vector"
        self.shape: tuple[int, ...] = (math.prod(space.shape),)
        self.columns = slice(0)
        self.dtype: np.dtype[Any] = np.dtype(np.float32)
        self.scale = 1.0
        self.is_numeric = is_numeric and not is_image
        self.channels_last = False
        self.space, self.value_shape, self.value_dtype = space, space.shape, np.dtype(space.dtype)
        if is_image:
            self._set_image_shape()
        self.low, self.range = np.zeros(self.shape), np.ones(self.shape)
        self._is_scaled = False
        if space.dtype == np.bool_ or (space.dtype == np.uint8 and not space.low.any() and np.ptp(space.high) == 0):
            self.dtype, self.scale = np.dtype(np.uint8), 1 / max(int(space.high.flat[0]), 1)
        elif _is_bounded(space) and (is_image or (space.dtype is not None and space.dtype.kind in "iu")):
            self._is_scaled = True
            self.low = self.arrange_axes(space.low.astype(np.float64))[0]
            extent = self.arrange_axes(space.high)[0] - self.low
            self.range = np.where(extent > 0, extent, 1)

    @property
    def form(self) -> str:
        """Kind and shape in words. Runs store this text and compare it later, so it must not change."""
        return f"{'an image' if self.kind == 'image' else 'a vector'} of {' x '.join(map(str, self.shape))}"

    def find_value(self, observation: Any) -> Any:
        """Return the value of this part in an observation."""
        for depth, key in enumerate(self.keys):
            try:
                observation = observation[key]
            except KeyError, IndexError, TypeError:
                path = part_name(self.keys[: depth + 1])
                raise InvalidResultError(f"has no {path!r}: {shorten_value(observation)}") from None
        return observation

    def encode(self, values: Sequence[Any] | np.ndarray) -> np.ndarray:
        """Encode N values as an array [N, *shape]."""
        try:
            array = np.asarray(values)
        except Exception:  # A user's package may raise anything.
            raise self._mismatch(values[0]) from None
        if array.shape[1:] != self.value_shape or array.dtype.kind not in "biuf":
            raise self._mismatch(values[0])
        return self._encode_array(array)

    def decode(self, rows: np.ndarray) -> np.ndarray:
        """Return rows in the environment's units as its values [N, *value_shape]."""
        values = rows[:, np.argsort(self.arrange_axes(np.arange(rows.shape[1])).ravel())].reshape(-1, *self.value_shape)
        return np.array(values if self.value_dtype.kind == "f" else np.rint(values), self.value_dtype, order="C")

    def _encode_array(self, values: np.ndarray) -> np.ndarray:
        values = self.arrange_axes(values)
        if self.dtype == np.uint8:
            if values.dtype == np.bool_:
                values = values.view(np.uint8)
            elif values.dtype != np.uint8:
                is_byte = (values >= 0) & (values <= 255) & (values == np.floor(values))
                self._check(values, is_byte, "must be a whole number from 0 to 255, as its space is uint8")
            if self.scale != 1 / 255:
                self._check(values, values * self.scale <= 2)
            return values.astype(np.uint8, copy=False)
        if self._is_scaled:
            scaled = (values - self.low) / self.range
            # Bounds that are a little too narrow do no harm; with values far outside, learning would fail silently.
            self._check(values, (scaled >= -1) & (scaled <= 2))
            values = scaled
        if values.dtype != np.float32:
            with np.errstate(over="ignore"):
                values = values.astype(np.float32)
        self._check(values, np.isfinite(values))
        return values

    def _check(self, values: np.ndarray, is_valid: np.ndarray, reason: str = "") -> None:
        """Raise InvalidResultError about the first value that is not valid."""
        if np.count_nonzero(is_valid) == is_valid.size:
            return
        value = values[~is_valid][0]
        reason = reason or (
            f"its space says {self.space.low.min()} to {self.space.high.max()}, and galampi scales by these bounds: "
            "correct the observation_space, or the observations with environment.wrappers"
        )
        check_finite_observation(values)
        raise InvalidResultError(f"holds {value}; {reason}")

    def arrange_axes(self, values: np.ndarray) -> np.ndarray:
        """Reshape N values to [N, *shape], and move the channels of an image first."""
        if self.channels_last:
            values = np.moveaxis(values.reshape(-1, *self.value_shape), -1, -3)
        return values.reshape(-1, *self.shape)

    def _set_image_shape(self) -> None:
        """Find height, width and channels; stacked images count as further channels."""
        *stack, first, second, third = self.value_shape if len(self.value_shape) > 2 else (1, *self.value_shape)
        self.channels_last = _has_channels_last(first, second, third)
        channels, *sides = (third, first, second) if self.channels_last else (first, second, third)
        self.shape = (math.prod(stack) * channels, *sides)

    def _mismatch(self, value: Any) -> InvalidResultError:
        try:
            array = np.asarray(value)
            problem = f"of shape {array.shape} and type {array.dtype}"
        except Exception as error:  # A user's package may raise anything.
            problem = _describe_unconvertible(value, error)
        return InvalidResultError(f"is {problem}; must be numbers of shape {self.value_shape}")


class OneHot(Part):
    """Encodes a Discrete or MultiDiscrete part as one-hot columns."""

    def __init__(self, keys: Keys, space: gym.spaces.Discrete | gym.spaces.MultiDiscrete) -> None:
        counts = space.n if isinstance(space, gym.spaces.Discrete) else space.nvec
        starts, sizes = (np.ravel(values).astype(np.int64) for values in (space.start, counts))
        total = int(sizes.sum())
        if total > MAX_CATEGORIES:
            name = f" {part_name(keys)!r}" if keys else ""
            raise UserError(
                f"environment.id: observation{name} needs {total} one-hot columns; must be at most {MAX_CATEGORIES}"
            )
        super().__init__(keys, gym.spaces.Box(-np.inf, np.inf, (total,)), is_numeric=False)
        self.value_shape, self.value_dtype = space.shape or (), np.dtype(space.dtype)
        self.starts, self.sizes = starts, sizes
        self._offsets = np.cumsum(sizes) - sizes

    @property
    def form(self) -> str:
        """Numbers of choices in words."""
        return f"a choice among {self.sizes.tolist()}"

    def decode(self, rows: np.ndarray) -> np.ndarray:
        """Return the choices [N, *value_shape] of one-hot rows."""
        choices = np.stack([each.argmax(1) for each in np.split(rows, self._offsets[1:], axis=1)], 1) + self.starts
        return np.array(choices.reshape(-1, *self.value_shape), self.value_dtype)

    def _encode_array(self, values: np.ndarray) -> np.ndarray:
        if values.dtype.kind == "f":
            self._check(values, np.isfinite(values))
        # uint64 minus int64 would be a float.
        whole = values if values.dtype.kind == "f" else values.astype(np.int64)
        indices = whole.reshape(len(values), -1) - self.starts
        if values.dtype.kind == "f" or (indices < 0).any() or (indices >= self.sizes).any():
            first, last = self.starts, self.starts + self.sizes - 1
            allowed = f"from {first[0]} to {last[0]}" if len(first) == 1 else f"from {first} to {last}"
            wrong = values[((indices < 0) | (indices >= self.sizes)).any(axis=1).argmax()]
            raise InvalidResultError(f"is {wrong!s}; must be whole numbers {allowed}")
        rows = np.zeros((len(values), self.shape[0]), np.float32)
        np.put_along_axis(rows, indices + self._offsets, np.float32(1), axis=1)
        return rows


def leaves(space: gym.Space[Any], keys: Keys = ()) -> Iterator[tuple[Keys, gym.Space[Any]]]:
    """Yield path and space of each leaf of nested Dict and Tuple spaces, in the order of the space."""
    if isinstance(space, gym.spaces.Dict | gym.spaces.Tuple):
        for key, part in space.spaces.items() if isinstance(space, gym.spaces.Dict) else enumerate(space.spaces):
            yield from leaves(part, (*keys, key))
    else:
        yield keys, space


def nest(space: gym.Space[Any], value_at: Callable[[Keys], Any], keys: Keys = ()) -> Any:
    """Arrange the values of all parts in nested dicts and tuples that mirror the space."""
    if isinstance(space, gym.spaces.Dict):
        return {key: nest(part, value_at, (*keys, key)) for key, part in space.spaces.items()}
    if isinstance(space, gym.spaces.Tuple):
        return tuple(nest(part, value_at, (*keys, key)) for key, part in enumerate(space.spaces))
    return value_at(keys)


def part_name(keys: Keys) -> str:
    """Return a path as text, such as `arm.joints`."""
    return ".".join(map(str, keys))


def is_within(name: str, names: Sequence[str]) -> bool:
    """Return whether a part has one of the names, or lies inside a Dict or Tuple that has one."""
    return any(f"{name}.".startswith(f"{other}.") for other in names)


def _assign_columns(parts: Sequence[Part]) -> int:
    """Place the parts one after the other in a row, and return its length."""
    length = 0
    for part in parts:
        part.columns = slice(length, length := length + math.prod(part.shape))
    return length


def _parts(keys: Keys, space: gym.Space[Any]) -> Iterator[Part]:
    """Yield the `Part` for a leaf space; nothing if the space is empty."""
    spaces = gym.spaces
    if isinstance(space, spaces.Box):
        if space.low.size:
            yield Part(keys, space, is_image=_is_image(space))
    elif isinstance(space, spaces.Discrete | spaces.MultiDiscrete):
        yield OneHot(keys, space)
    elif isinstance(space, spaces.MultiBinary):
        yield Part(keys, spaces.Box(0, 1, space.shape, np.int8), is_numeric=False)
    else:
        name = f"observation {part_name(keys)!r}" if keys else "the observation space"
        raise UserError(
            f"environment.id: {name} is a {type(space).__name__}; must be Box, Discrete, MultiDiscrete, MultiBinary, "
            "or a Dict or Tuple of these (environment.wrappers can remove it)"
        )


def _is_image(space: gym.spaces.Box) -> bool:
    has_sides = len(space.shape) in (3, 4) or (len(space.shape) == 2 and min(space.shape) >= _MIN_IMAGE_SIDE)
    return has_sides and _is_bounded(space)


def _has_channels_last(first: int, second: int, third: int) -> bool:
    # Two sides of one length are height and width.
    if first == second != third:
        return True
    if first != second == third:
        return False
    return first > _MAX_LIKELY_CHANNELS or first >= third or first > second


def is_finite_bound(space: gym.spaces.Box, bound: np.ndarray) -> np.ndarray:
    """Return a bool array that marks the finite elements of a Box's `low` or `high`."""
    is_finite: np.ndarray = np.abs(bound.astype(np.float64)) < MAX_BOUND
    if space.dtype is not None and space.dtype.kind in "iu" and space.dtype.itemsize > 2:
        # gymnasium writes an infinite bound of integers as the largest or smallest number of their type.
        extremes = np.iinfo(space.dtype.type)  # type: ignore[type-var]
        is_finite &= (bound != extremes.max) & ((bound != extremes.min) | (extremes.min == 0))
    return is_finite


def _is_bounded(space: gym.spaces.Box) -> bool:
    return bool(is_finite_bound(space, space.low).all() and is_finite_bound(space, space.high).all())


def check_num_rows(subject: str, values: Any, num_envs: int) -> np.ndarray:
    """Return a vector environment's result as an array [num_envs, ...], or raise InvalidResultError."""
    try:
        array = np.asarray(values)
    except Exception as error:  # A user's package may raise anything.
        raise InvalidResultError(f"is {_describe_unconvertible(values, error)}").about(subject) from None
    if array.shape[:1] != (num_envs,):
        wanted = f"a row for each of {num_envs} simulators"
        raise InvalidResultError(f"has shape {array.shape}; must have {wanted}").about(subject)
    return array


def _describe_unconvertible(value: Any, error: Exception) -> str:
    return f"a {type(value).__name__} that numpy cannot convert ({' '.join(str(error).split())})"


def shorten_value(value: Any) -> str:
    """Return a value as text on one line of at most 80 characters."""
    if isinstance(value, tuple):
        return f"a tuple of {len(value)}"
    text = " ".join(repr(value).split())
    return text if len(text) <= 80 else f"{text[:77]}..."
