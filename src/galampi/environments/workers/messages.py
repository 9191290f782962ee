"""Messages between a rank and its workers."""

import numbers
import pickle
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from galampi.environments.api_checks import as_float, read_info_numbers
from galampi.environments.backends.single_env import NO_OBSERVATION, Result
from galampi.environments.spaces.action_masks import MASK_KEY
from galampi.environments.spaces.observation_encoding import shorten_value

_PLAIN_TYPES = frozenset({bool, int, float, str, type(None), type(NO_OBSERVATION)})


class Channel:
    """Sends pickled messages over a socket, three times as fast as a `multiprocessing.Connection`."""

    def __init__(self, end: socket.socket) -> None:
        end.setblocking(True)  # A simulator may have set a default timeout.
        end.set_inheritable(False)  # A solver that holds the socket would hide the end of its worker.
        self._socket, self._reader = end, open(end.fileno(), "rb", closefd=False)  # noqa: SIM115

    def send(self, message: Any) -> None:
        """Send a message."""
        self._socket.sendall(pickle.dumps(message, pickle.HIGHEST_PROTOCOL))

    def receive(self) -> Any:
        """Wait for the next message."""
        return pickle.load(self._reader)

    def shut_down(self) -> None:
        """Let `receive` raise EOFError at both ends."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close both directions."""
        self.shut_down()
        self._socket.close()


def pack(value: Any) -> tuple[Any, ...]:
    """Prepare a value for a message; an array of numbers becomes built-in types, which pickle much faster."""
    if type(value) is np.ndarray and value.dtype.kind in "biuf":
        return value.shape, value.dtype.str, bytearray(value.tobytes())
    return (value,)


def unpack(packed: tuple[Any, ...]) -> Any:
    """Return the value that `pack` has prepared."""
    return packed[0] if len(packed) == 1 else np.ndarray(*packed)


def to_plain_result(result: Result, keeps_numbers: bool, keeps_info: bool = False) -> Result:
    """Convert a result to picklable types. Pack the observation, and keep only the info entries that the rank reads."""
    observation, reward, terminated, truncated = map(to_plain, result[:4])
    has_ended = terminated is not False or truncated is not False
    info: dict[str, Any] = read_info_numbers(result[4]) if keeps_numbers or has_ended else {}
    if keeps_info:
        info = to_plain(result[4])
    elif MASK_KEY in result[4]:
        info[MASK_KEY] = to_plain(result[4][MASK_KEY])
    return pack(observation), reward, terminated, truncated, info


def to_plain(value: Any) -> Any:
    """Return a value as built-in types and arrays of numbers; as text if that is impossible."""
    if type(value) in _PLAIN_TYPES or (type(value) is np.ndarray and not value.dtype.hasobject):
        return value
    if isinstance(value, np.bool_ | np.float64):
        return value.item()
    if isinstance(value, Mapping):
        return {key: to_plain(part) for key, part in value.items()}
    if isinstance(value, tuple | list):
        return (tuple if isinstance(value, tuple) else list)(map(to_plain, value))
    if isinstance(value, np.ndarray) and value.dtype.hasobject:
        return to_plain(value.tolist())
    if isinstance(value, numbers.Real) and not isinstance(value, np.generic):
        return int(value) if isinstance(value, int) else as_float(value)
    with suppress(Exception):  # A user's package may raise anything.
        if not (array := np.asarray(value)).dtype.hasobject:
            return array[()]
    return shorten_value(value)
