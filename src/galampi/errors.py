"""Errors for users, and how errors of the operating system become one of them.

UserError          a mistake that the user can correct, or a fault of the host: one line, exit code 2
├── JobError       a job file or an override has an unknown key or a value that is not allowed
└── ResultsError   a results file is missing, truncated, foreign or of a newer version
    └── UnreadableError    the system refuses to read a file
LostRankError      a rank ended or fell silent, exit code 1
BrokenRunError     one rank cannot continue after training began, exit code 1

`exit_codes.py` lists all exit codes.
"""

import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

USER_CODE_ERRORS = (Exception, SystemExit)
"""Exceptions of the user's code; it may call `sys.exit()`, as in a script."""
_MAX_MESSAGE = 600


class UserError(Exception):
    """A mistake the user can correct. Its text is the one line that is shown, without the middle if it is too long."""

    def __str__(self) -> str:
        return shorten(super().__str__(), _MAX_MESSAGE)


class JobError(UserError):
    """A job file or an override holds an unknown key or a value that is not allowed."""


class ResultsError(UserError):
    """A results file is missing, truncated, foreign or of a newer version."""


class UnreadableError(ResultsError):
    """The system refuses to read a results file, so its contents are unknown."""


class LostRankError(Exception):
    """A rank ended or fell silent, and the job cannot continue without it."""


class BrokenRunError(Exception):
    """A rank cannot continue, for a reason outside galampi. Its text is the one line that is shown."""


def require_choice(what: str, value: str, choices: Collection[str]) -> str:
    """Return `value`.

    Raises:
        UserError: `value` is not one of the choices; `what` names it in the message.
    """
    if value not in choices:
        raise UserError(f"{what} is {value!r}; must be one of {', '.join(map(repr, choices))}")
    return value


def import_extra(module: str, extra: str, needed_by: str = "") -> Any:
    """Import a module of an optional package, or raise UserError with the command that installs it."""
    try:
        return import_module(module)
    except ModuleNotFoundError as error:
        package = str(error.name).partition(".")[0]
        problem = f"{needed_by} needs {package}" if needed_by else f"{package} is not installed"
        raise UserError(f"{problem}: pip install '.[{extra}]' in galampi's checkout") from error


@contextmanager
def explain_os_errors(
    path: Path | str, problem: str = "cannot be written", error_type: type[UserError] = UserError
) -> Iterator[None]:
    """Raise an OSError of the body as a UserError: `runs/pong: cannot be written: No space left on device`.

    Use it where a user's file or folder is read or written. An OSError outside of it reaches `galampi.__main__`, which
    prints it in one line too, without the problem.

    Args:
        path: File or folder to name in the message.
        problem: Failed operation, such as "cannot be read".
        error_type: Class of the error that is raised.
    """
    try:
        yield
    except OSError as error:
        raise error_type(f"{path}: {problem}: {error.strerror or error}") from error


def describe_os_error(error: OSError) -> str:
    """Return the system's reason in one line, with the file's name if it is known."""
    reason = error.strerror or " ".join(str(error).split())
    return f"{error.filename}: {reason}" if error.filename else reason


def describe_hardware_error(error: BaseException) -> str:
    """Return one line if an error is a refused allocation, as under `ulimit -v`, or a failed GPU; otherwise ''."""
    # CUDA's libraries raise plain RuntimeErrors, whose text begins with their name.
    if isinstance(error, RuntimeError) and re.match(r"CUDA (error|out of memory)|cuDNN error", str(error)):
        reason = str(error).splitlines()[0].partition(". ")[0]
        if re.search("out of memory|ALLOC_FAILED", reason):
            return f"the GPU is full ({reason}); free it, or put fewer ranks or a lower environment.num_envs on it"
        return f"the GPU has failed ({reason}); resume the run on a GPU that works, or with --device cpu"
    # On the CPU, torch has no type for this error.
    if isinstance(error, MemoryError) or (isinstance(error, RuntimeError) and "can't allocate memory" in str(error)):
        return (
            "the job needs more memory than this process may take; allow more, or choose a smaller network, smaller "
            "observations or a lower environment.num_envs"
        )
    return ""


def shorten(text: str, max_length: int = 100) -> str:
    """Return a text without its middle if it is longer than `max_length`."""
    half = max_length // 2 - 2
    return text if len(text) <= max_length else f"{text[:half]}...{text[-half:]}"
