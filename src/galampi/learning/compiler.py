"""Compiles functions with numba, once for all processes that share a cache folder.

An optimizer step of a small network is a few hundred operations on small arrays, and each call of numpy or torch takes
longer than its arithmetic.

The cache is ~/.cache/galampi, or a temporary folder if that is read-only; XDG_CACHE_HOME moves it. One rank compiles,
and the others wait for it.
"""

import fcntl
import hashlib
import logging
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Annotated, Any, BinaryIO, cast, get_type_hints

import llvmlite.binding
import numba
import numpy as np
from numba import types
from numba.extending import register_jitable

from galampi.errors import UserError
from galampi.runtime.stop_signals import is_stop_pending

log = logging.getLogger(__name__)


# Arrays for compiled functions are contiguous.
Vector = Annotated[np.ndarray, types.float32[::1]]
ReadOnlyVector = Annotated[np.ndarray, types.Array(types.float32, 1, "C", readonly=True)]
Matrix = Annotated[np.ndarray, types.float32[:, ::1]]
ReadOnlyMatrix = Annotated[np.ndarray, types.Array(types.float32, 2, "C", readonly=True)]
ReadOnlyBytes = Annotated[np.ndarray, types.Array(types.uint8, 2, "C", readonly=True)]
Float64Vector = Annotated[np.ndarray, types.float64[::1]]
Float64Matrix = Annotated[np.ndarray, types.float64[:, ::1]]
IntVector = Annotated[np.ndarray, types.int64[::1]]
BoolMatrix = Annotated[np.ndarray, types.boolean[:, ::1]]
Float32 = Annotated[float, types.float32]

_MAX_WAIT_S = 30.0
"""Time limit on the wait for a process that compiles a function, which takes a few seconds."""
_POLL_PERIOD_S = 0.02
_SCALARS = {bool: types.boolean, int: types.int64, float: types.float64}
# Sums may be reordered, which vector instructions need. Infinity and NaN keep their meaning.
_OPTIONS: dict[str, Any] = {"fastmath": {"reassoc", "contract"}, "error_model": "numpy", "no_cfunc_wrapper": True}


def compiled[Function: Callable[..., Any]](function: Function) -> Function:
    """Compile a function for its annotated types, or load it from the cache. The result has no bounds checks."""
    hints = [hint for name, hint in get_type_hints(function, include_extras=True).items() if name != "return"]
    signature = tuple(_SCALARS.get(hint) or hint.__metadata__[0] for hint in hints)
    with _numba_settings(CACHE_DIR=str(cache_folder()), DISABLE_JIT=False):
        dispatcher = numba.njit(cache=True, **_OPTIONS)(function)
        with _first_process_first(cache_folder() / f"{function.__name__}.lock"):
            _load_quickly(dispatcher, signature)
            try:
                _compile(dispatcher, signature)
            except Exception:  # A damaged file in the cache may raise anything.
                dispatcher.recompile()  # Empties the function's index in the cache.
                _compile(dispatcher, signature)
    dispatcher.disable_compile()
    return cast(Function, dispatcher)


def _load_quickly(dispatcher: Any, signature: tuple[Any, ...]) -> None:
    """Load a function from the cache, if it is there. numba would first prepare to compile, for half a second.

    These calls are not public. Where they fail, `_compile` loads the function.
    """
    with suppress(Exception):
        from numba.core.runtime.nrt import rtsys

        context = dispatcher.targetctx
        rtsys.initialize(context)
        if loaded := dispatcher._cache._load_overload(signature, context):
            context.insert_user_function(loaded.entry_point, loaded.fndesc, [loaded.library])
            dispatcher.add_overload(loaded)


def _compile(dispatcher: Any, signature: tuple[Any, ...]) -> None:
    try:
        dispatcher.compile(signature)
    except OSError:
        # On a full disk the function is compiled but not cached, which is harmless.
        if not dispatcher.signatures:
            raise


def compilable[Function: Callable[..., Any]](function: Function) -> Function:
    """Make a function callable from compiled functions. Python callers still run the uncompiled function."""
    return register_jitable(**_OPTIONS)(function)


@cache
def cache_folder() -> Path:
    """Return the cache folder for this source code and processor: in the user's cache, or else a temporary folder."""
    # numba itself would miss a change of a function that is called from another file.
    fast_paths = sorted(Path(__file__).parents[1].glob("fast_paths/*.py"))
    sources = [path.read_bytes() for path in (Path(__file__), *fast_paths)]
    host = sys.version, numba.__version__, llvmlite.binding.get_host_cpu_features().flatten()
    name = hashlib.sha256(repr((host, [each for each in sources if b"@compil" in each])).encode()).hexdigest()[:16]
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    places = Path(home, "galampi"), Path(tempfile.gettempdir(), f"galampi-cache-{os.getuid()}")
    for place in places:
        with suppress(OSError):
            place.mkdir(0o700, parents=True, exist_ok=True)
            # The cache holds executable code, so it must not belong to another user.
            if place.lstat().st_uid == os.getuid():
                (place / name).mkdir(exist_ok=True)
                tempfile.TemporaryFile(dir=place / name).close()
                return place / name
    raise UserError(f"cannot write compiled code to {places[0]} or {places[1]}; set XDG_CACHE_HOME to another folder")


@contextmanager
def _first_process_first(path: Path) -> Iterator[None]:
    """Let the first process run the body under a file lock; the others wait for it, and then run concurrently.

    If the file system has no locks, no process waits. The lock only saves work, so the wait has a time limit.
    """
    with ExitStack() as stack:
        with suppress(OSError):
            file = stack.enter_context(path.open("a+b"))
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                _wait_for_lock(file)
        yield


def _wait_for_lock(file: BinaryIO) -> None:
    """Wait until another process releases its lock on a file, a stop signal comes, or `_MAX_WAIT_S` have passed."""
    deadline_s = time.monotonic() + _MAX_WAIT_S
    while not is_stop_pending():
        with suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            fcntl.flock(file, fcntl.LOCK_UN)
            return
        if time.monotonic() >= deadline_s:
            log.warning(
                "%s: another process has held this lock for %g s; continuing without it", file.name, _MAX_WAIT_S
            )
            return
        time.sleep(_POLL_PERIOD_S)


@contextmanager
def _numba_settings(**settings: Any) -> Iterator[None]:
    """Change settings of numba for the body only: simulators may use numba too."""
    before = {name: getattr(numba.config, name) for name in settings}
    vars(numba.config).update(settings)
    try:
        yield
    finally:
        vars(numba.config).update(before)
