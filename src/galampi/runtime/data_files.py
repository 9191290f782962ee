"""Finds the data files that a user's code reads, and whether they have changed since.

Python reports only the files that it opens itself, and not those of compiled code or of other programs.
"""

import hashlib
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

_MAX_FILES, _MAX_HASHED_BYTES = 1000, 1 << 26
_NO_DATA = re.compile(
    rf"^/(proc|sys|dev|etc|run|usr)/|^{re.escape(os.path.expanduser('~'))}/\.|/(site|dist)-packages/"
    r"|\.(py|pyc|nbi|nbc)$|\.(egg|dist)-info/"
)
"""Files of the system and of installed packages, caches, and code, whose changes `job/user_modules.py` finds."""
_open_sets: dict[int, set[str]] = {}


@contextmanager
def watch_reads() -> Iterator[set[str]]:
    """Yield a set, to which the paths of the data files are added that this process reads."""
    _add_audit_hook()
    paths: set[str] = set()
    _open_sets[id(paths)] = paths
    try:
        yield paths
    finally:
        del _open_sets[id(paths)]


def note_reads(paths: Iterable[str]) -> None:
    """Count files as read, such as those that a worker process has read."""
    for path in paths:
        for noted in list(_open_sets.values()):
            if len(noted) < _MAX_FILES:
                noted.add(path)


@cache
def _add_audit_hook() -> None:
    """Note the files that Python opens. It cannot remove a hook, so a process gets only one."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and _open_sets and not isinstance(arguments[0], int) and not arguments[2] & os.O_ACCMODE:
            with suppress(OSError):  # The working folder may be gone.
                if not _NO_DATA.search(path := os.path.abspath(os.fsdecode(arguments[0]))):
                    note_reads([path])

    sys.addaudithook(hook)


def select_inputs(paths: Iterable[str], started_s: float, folder: str) -> list[str]:
    """Return the files that nothing has written since a time. Paths within `folder` become relative, as it may move."""
    inputs = (path for path in paths if os.path.isfile(path) and os.path.getmtime(path) < started_s)
    return sorted(path.removeprefix(f"{folder}/") if folder else path for path in inputs)[:_MAX_FILES]


def hash_files(paths: Iterable[str], folder: str) -> dict[str, str]:
    """Return a SHA-256 of the size and the first 64 MiB of each file that can be read; paths start in `folder`."""
    digests = {}
    for path in (path for path in paths if os.path.isfile(Path(folder, path))):
        with suppress(OSError), Path(folder, path).open("rb") as file:
            size = str(os.fstat(file.fileno()).st_size).encode()
            digests[path] = hashlib.sha256(size + file.read(_MAX_HASHED_BYTES)).hexdigest()
    return digests
