"""Paths as users write them: from a command line, a job file or Python."""

import os
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path

from galampi.errors import UserError, explain_os_errors


def expand_path(path: Path | str) -> Path:
    """Return a path with a leading `~` replaced by the home folder, unless no such user exists."""
    return Path(os.path.expanduser(path))


def resolve_folder(path: str, base: Path = Path()) -> str:
    """Return a folder of a job as an absolute path. A leading `$VARIABLE` stays, because its value differs by node."""
    return path if path.startswith("$") else str((base / expand_path(path)).resolve())


def absolute_path(path: Path | str) -> Path:
    """Return a user's path as an absolute one, with `~` expanded."""
    with explain_os_errors("the current folder", "cannot be found"):
        absolute = expand_path(path).absolute()
    try:
        str(absolute).encode("utf-8")  # HDF5 attributes and report pages store paths as UTF-8.
    except UnicodeEncodeError:
        shown = str(absolute).encode("ascii", "backslashreplace").decode()
        raise UserError(
            f"{shown}: is not text in this locale ({sys.getfilesystemencoding()}); choose another name, or set "
            "PYTHONUTF8=1 if it is UTF-8"
        ) from None
    return absolute


def numbered_names(name: str) -> Iterator[str]:
    """Yield NAME, NAME-2, NAME-3 and so on."""
    yield name
    yield from (f"{name}-{number}" for number in count(2))


def numbered_paths(path: Path) -> Iterator[Path]:
    """Yield NAME.h5, NAME-2.h5, NAME-3.h5 and so on, for any suffix."""
    return (path.with_name(name + path.suffix) for name in numbered_names(path.stem))


def exists(path: Path) -> bool:
    """Return whether a file or folder exists; raise OSError if the system cannot tell.

    `Path.exists` returns False for every error, so a passing fault of a network file system would look like a missing
    file. Use this function wherever a missing file is replaced, or leads to another result.
    """
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True
