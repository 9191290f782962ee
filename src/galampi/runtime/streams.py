"""Standard streams that are closed, on a full disk, or no longer read."""

import errno
import io
import os
import sys
from contextlib import suppress
from typing import TextIO, TypeGuard

_STDERR = 2


def prepare_streams() -> None:
    """Open closed standard streams on /dev/null, and print characters that the terminal's encoding lacks as escapes."""
    # Otherwise the next file that is opened, as a run's, would get the number of a standard stream.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    sys.stdout = sys.stdout or os.fdopen(1, "w", closefd=False)
    sys.stderr = sys.stderr or os.fdopen(2, "w", closefd=False)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def redirect_to_devnull(stream: TextIO) -> None:
    """Discard a stream's buffered and future output; does nothing to a stream without a file."""
    with suppress(AttributeError, OSError, ValueError):
        devnull = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull, stream.fileno())
        os.close(devnull)


def is_output_error(error: BaseException) -> TypeGuard[OSError]:
    """Return whether `print` raised an error: nobody reads the output any more, or its disk is full."""
    return isinstance(error, OSError) and error.filename is None and error.errno in (errno.EPIPE, errno.ENOSPC)


def mute_output(error: OSError) -> None:
    """Discard all further output after `print` raised an error, and report a full disk on stderr."""
    redirect_to_devnull(sys.stdout)
    if error.errno == errno.ENOSPC:
        print(f"galampi: standard output cannot be written: {error.strerror}", file=sys.stderr, flush=True)
