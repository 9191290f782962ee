"""Finds the files through which a simulator talks to its solver.

Two simulators collide in such a file only when their steps overlap in time, so their results would not show it.

Only the files that Python opens are seen, and those in the folder where a program starts. Other jobs in the same folder
are not seen.
"""

import os
import re
import stat
import sys
from contextlib import suppress
from functools import cache
from typing import Any, Self

_PROGRAM_EVENTS = "subprocess.Popen", "os.system", "os.posix_spawn", "os.fork", "os.forkpty"
_SYSTEM_FILE = re.compile("/(proc|sys|dev(?!/shm)|.*/__pycache__)/")
_watches: list["FileWatch"] = []


class FileWatch:
    """Watches, as a context manager, the files that Python opens and those in the working folders of its programs.

    It sees the changes by compiled code and by other programs only between two entries or exits.
    """

    def __init__(self) -> None:
        self._folders, self._starts_programs = {os.getcwd()}, False
        self._statuses: dict[str, os.stat_result | None] = {}
        self.forget_uses()

    def forget_uses(self) -> None:
        """Forget the reads and writes so far, but go on watching their files."""
        self._read, self._changed, self._overwritten, self._accessed = (set[str]() for _ in range(4))

    def exchanged_files(self) -> set[str]:
        """Return the files that have changed and were read. A log only grows, or nothing reads it."""
        # Many file systems do not record an access, so a program may have read any file.
        inputs = self._overwritten if self._starts_programs else self._overwritten & self._accessed
        return inputs | (self._read & (self._changed | self._overwritten))

    def __enter__(self) -> Self:
        _add_audit_hook()
        self._statuses = self._read_statuses()
        _watches.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        _watches.remove(self)
        for path, new in self._read_statuses().items():
            old = self._statuses.get(path)
            if new is None or (old and (old.st_mtime_ns, old.st_size) == (new.st_mtime_ns, new.st_size)):
                continue
            self._changed.add(path)
            if old and new.st_size <= old.st_size:
                self._overwritten.add(path)
            if old and old.st_ino == new.st_ino and old.st_atime_ns != new.st_atime_ns:
                self._accessed.add(path)

    def note_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Note an audit event of Python."""
        if event in _PROGRAM_EVENTS:
            self._starts_programs = True
            if event == "subprocess.Popen" and arguments[2]:
                self._folders.add(os.path.abspath(os.fsdecode(arguments[2])))
        elif event == "open":
            flags, is_read = arguments[2], not arguments[2] & os.O_WRONLY
            self._note_use(arguments[0], is_read, bool(flags & (os.O_WRONLY | os.O_RDWR) and not flags & os.O_APPEND))
        elif event == "os.rename" or (event == "os.remove" and arguments[1] == -1):  # Not relative to another folder.
            self._note_use(arguments[event == "os.rename"], False, True)

    def _note_use(self, name: Any, is_read: bool, is_overwritten: bool) -> None:
        if isinstance(name, int) or _SYSTEM_FILE.match(path := os.path.abspath(os.fsdecode(name))):
            return
        if not os.path.isdir(path):
            self._statuses.setdefault(path, _read_status(path))
            self._read.update([path] * is_read)
            self._overwritten.update([path] * is_overwritten)

    def _read_statuses(self) -> dict[str, os.stat_result | None]:
        paths = set(self._statuses)
        for folder in self._folders:
            with suppress(OSError):
                paths.update(os.path.join(folder, name) for name in os.listdir(folder))
        return {path: _read_status(path) for path in paths}


def _read_status(path: str) -> os.stat_result | None:
    with suppress(OSError):
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            return status
    return None


@cache
def _add_audit_hook() -> None:
    """Pass audit events to the open watches. Python cannot remove a hook, so a process gets only one."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        for watch in _watches:
            watch.note_event(event, arguments)

    sys.addaudithook(hook)
