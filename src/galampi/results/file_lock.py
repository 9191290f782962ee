"""Locks on files, so that a run folder, a report or a mirror has one writer at a time.

Some cluster file systems have no `flock`, or one that holds on a single node. So the holder also writes the name of its
node into the file, and keeps touching it. A killed holder leaves the name behind, but touches the file no more.
"""

import fcntl
import logging
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from galampi.errors import UserError, explain_os_errors
from galampi.results.atomic_files import is_same_file

log = logging.getLogger(__name__)

_TOUCH_PERIOD_S = 1.0
_MAX_SILENCE_S = 15.0
"""Time without a touch after which a holder counts as killed, where `flock` cannot tell."""


@contextmanager
def lock_file(path: Path) -> Iterator[int]:
    """Lock a file for the body, and yield its descriptor. The file is created if it is missing.

    Raises:
        BlockingIOError: Another process holds the lock.
        OSError: The file cannot be written.
    """
    descriptor, has_flock = _open_and_flock(path)
    with ExitStack() as stack:
        stack.callback(os.close, descriptor)
        node, holder = socket.gethostname().encode(), os.pread(descriptor, 256, 0)
        if holder and not (has_flock and holder == node):
            log.info("%s: checking whether a process on %s still holds it", path, holder.decode(errors="replace"))
            _check_is_abandoned(path)
        with suppress(OSError):  # A full disk is reported by the writes that matter.
            os.ftruncate(descriptor, os.write(descriptor, node))
            os.fsync(descriptor)
        is_released = threading.Event()
        toucher = threading.Thread(target=_keep_touching, args=(descriptor, is_released), daemon=True)
        toucher.start()
        stack.callback(toucher.join)
        stack.callback(is_released.set)
        yield descriptor


def _open_and_flock(path: Path) -> tuple[int, bool]:
    """Return a descriptor of a file, and whether its file system has `flock`."""
    while True:
        # The umask decides who else may use the folder.
        descriptor = os.open(path, os.O_CREAT | os.O_RDWR, 0o666)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise
        except OSError:
            return descriptor, False
        # The previous holder may have removed the file between open and flock.
        if is_same_file(path, os.fstat(descriptor)):
            return descriptor, True
        os.close(descriptor)


def _check_is_abandoned(path: Path) -> None:
    """Watch a file for `_MAX_SILENCE_S`, and raise BlockingIOError if it is touched."""

    def touched_ns() -> int:
        # NFS asks its server only when a file is opened.
        with suppress(FileNotFoundError), path.open("rb") as file:
            return os.fstat(file.fileno()).st_mtime_ns
        return 0

    first_ns, deadline_s = touched_ns(), time.monotonic() + _MAX_SILENCE_S
    while time.monotonic() < deadline_s:
        time.sleep(_TOUCH_PERIOD_S)
        if touched_ns() != first_ns:
            raise BlockingIOError


def _keep_touching(descriptor: int, is_released: threading.Event) -> None:
    """Touch a file until its lock is released, and then empty it."""
    while not is_released.wait(_TOUCH_PERIOD_S):
        with suppress(OSError):
            os.utime(descriptor)
    with suppress(OSError):
        os.ftruncate(descriptor, 0)


def is_lock_held(path: Path) -> bool:
    """Return whether a process holds the `flock` of a file; False if it is missing, or its file system has none."""
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        pass
    return False


@contextmanager
def exclusive_writer(path: Path) -> Iterator[None]:
    """Lock a file or a folder at `path` for the body, or raise UserError if another process has done so."""
    lock = path / ".lock" if path.is_dir() else path.with_name(f".{path.name}.lock")
    with ExitStack() as stack:
        with explain_os_errors(path):
            try:
                stack.enter_context(lock_file(lock))
            except BlockingIOError:
                problem = "is being written by another process; wait for it, or choose another name"
                raise UserError(f"{path}: {problem}") from None
        stack.callback(lock.unlink, missing_ok=True)
        yield
