"""Checkpoint files: a nested dictionary of arrays and plain values, replaced in one step, without pickle."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypedDict

import h5py
import numpy as np

from galampi.results.atomic_files import make_folder, open_run_file, replace_file, verify_checksum
from galampi.results.old_checkpoints import rotate_checkpoint
from galampi.results.schema import CHECKPOINT_FORMAT

State = Mapping[str, Any]
"""A nested dictionary of numpy arrays and scalars (numbers, booleans), int of any size, float, bool, str."""

_KIND = "python_type"
_PARSERS: dict[str, Callable[[Any], Any]] = {"int": int, "float": float, "str": str, "bool": "True".__eq__}


class RankState(TypedDict):
    """Contents of the checkpoint of a rank. Those of earlier releases lack some keys."""

    num_ranks: int  # 0 if the rank has left the job.
    num_restarts: int
    exact: bool  # Whether no message was in flight, so that the push-sum weight can be resumed.
    time_s: float  # Job time.
    weight: float  # Push-sum weight.
    step_scale: State  # State of push-sum's `StepScale`.
    counters: State  # Updates, env steps, messages sent, received and skipped, and bytes sent.
    position: State  # Numbers of rows in the rank's results file.
    monitor: State  # Returns of the last scored policy, and the goal that was reached.
    local: State  # `indices` of the parameters of `gossip.local` in `z`; empty without any.
    learner: State  # `BaseLearner.state`, with parameters and statistics as `z`; `Method.state` as `method.NAME`.


def save_checkpoint(path: Path, state: State, *, keeps_previous: bool = False) -> None:
    """Write a checkpoint. Whenever the process is killed, the old one or the new one is whole.

    Local; waits for the disk. The folder of the file is created.

    With `keeps_previous` the old checkpoint moves to `previous_checkpoint`. Without hard links, a kill between two
    renames leaves only that one.

    Raises:
        TypeError: A leaf is of another type than those of `State`, or a key is not a non-empty string without `/`.
    """
    make_folder(path.parent)
    rotate = rotate_checkpoint if keeps_previous else None
    with replace_file(path, CHECKPOINT_FORMAT, rotate, with_checksum=True) as file:
        _write(file.create_group("state"), state)


def load_checkpoint(path: Path, without: Sequence[str] = ()) -> dict[str, Any]:
    """Read a checkpoint, with the keys, types and bytes that were saved; a zero-dimensional array becomes a scalar.

    The keys in `without` are left out, for example to skip large arrays. The file's checksum is then not verified.

    Raises:
        ResultsError: The file is missing, damaged, foreign or of a newer schema.
    """
    if not without:
        verify_checksum(path)
    with open_run_file(path, CHECKPOINT_FORMAT) as file:
        return _read(file["state"], without)


def _write(group: h5py.Group, state: State) -> None:
    for key, value in state.items():
        if not isinstance(key, str) or not key or "/" in key or key == ".":
            raise TypeError(f"{group.name}: {key!r} is not a key of a checkpoint; must be text without '/'")
        if isinstance(value, Mapping):
            _write(group.create_group(key), value)
        elif isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
            group[key] = value
        elif type(value) in (bool, int, float, str):
            # Integers as text: the states of numpy's generators are wider than any HDF5 integer.
            group[key] = str(value) if isinstance(value, int) else value
            group[key].attrs[_KIND] = type(value).__name__
        else:
            raise TypeError(f"{group.name}/{key}: a checkpoint cannot hold {type(value).__name__} {value!r:.80}")


def _read(group: h5py.Group, without: Sequence[str] = ()) -> dict[str, Any]:
    state: dict[str, Any] = {}
    for key in group:
        if key in without:
            continue
        item = group[key]
        if isinstance(item, h5py.Group):
            state[key] = _read(item)
        else:
            value = item.asstr()[()] if h5py.check_string_dtype(item.dtype) else item[()]
            kind = item.attrs.get(_KIND)
            state[key] = value if kind is None else _PARSERS[kind](value)
    return state
