"""Open and replace files so that no crash leaves half of one.

Every HDF5 file of a run has two root attributes: `format` and `schema_version`.
"""

import ctypes
import errno
import os
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import BytesIO
from pathlib import Path

import h5py

from galampi.errors import ResultsError, UnreadableError, UserError
from galampi.results.file_view import FileView, declared_size
from galampi.results.schema import RANK_FORMAT, SCHEMA_VERSION, TRANSITIONS_FORMAT

LIBVER = ("v110", "v110")
"""Oldest file format with checksums of all metadata; HDF5 1.10 (2016) and newer read it."""
_GROWING = {"libver": ("earliest", "v110"), "alignment_interval": 8}
"""Format of growing files. No checksum covers the length of a dataset, so one aligned word changes it."""
_MAX_HEAP_BYTES = 1 << 16
_MAX_READ_ATTEMPTS = 22
"""Attempts to read metadata that another process may be writing. HDF5's pause doubles from 1 ns, so they take 4 ms."""


class MissingFileError(ResultsError):
    """A file of a run does not exist."""


class DamagedError(ResultsError):
    """The system reads a file, but its contents are broken."""


class CutShortFile(h5py.File):  # type: ignore[misc]
    """An open file that is shorter than HDF5 expects."""


def create_hdf5(target: Path | BytesIO, file_format: str, *, is_growing: bool = False) -> h5py.File:
    """Create an HDF5 file with `format` and `schema_version`, over an existing one."""
    # Every file has one writer and appears by rename, so it needs no lock; some cluster file systems refuse locks.
    file = h5py.File(target, "w", locking=False, **(_GROWING if is_growing else {"libver": LIBVER}))
    file.attrs["format"] = file_format
    file.attrs["schema_version"] = SCHEMA_VERSION
    return file


def is_same_file(path: Path, stat: os.stat_result) -> bool:
    """Return whether the file at a path still has this stat, so was not renamed, removed or replaced."""
    try:
        return os.path.samestat(path.stat(), stat)
    except FileNotFoundError:
        return False


@contextmanager
def translate_write_errors(path: Path) -> Iterator[None]:
    """Raise a write error of h5py, which may be a RuntimeError of several lines, as an OSError with the file's name."""
    try:
        yield
    except (OSError, RuntimeError) as error:
        if isinstance(error, OSError) and error.filename is not None:
            raise
        found = re.search(r"errno = (\d+)", str(error))
        number = int(found[1]) if found else getattr(error, "errno", None)
        if not number:
            raise
        raise OSError(number, os.strerror(number), str(path)) from error


@contextmanager
def replace_file(
    path: Path, file_format: str, before_rename: Callable[[Path], None] | None = None, *, with_checksum: bool = False
) -> Iterator[h5py.File]:
    """Write a new HDF5 file that replaces `path` in one step once it is complete and on the disk.

    Whenever the process is killed, `path` is the old file or the new one. If the body raises, or the disk is full, the
    old file stays. `before_rename` is as in `replacing`. `with_checksum` appends four bytes for
    `verify_checksum`, which HDF5 ignores.
    """
    # Build the file in memory: after a failed write HDF5 cannot close it, and may crash when it closes the next one.
    contents = BytesIO()
    with create_hdf5(contents, file_format) as file:
        yield file
    if with_checksum:
        contents.seek(0, os.SEEK_END)
        contents.write(_checksum(contents.getvalue()))
    with translate_write_errors(path), replacing(path, before_rename) as partial:
        partial.write_bytes(contents.getvalue())


def verify_checksum(path: Path) -> None:
    """Raise DamagedError if a file has a checksum that does not match. Leave all other faults to `open_for_reading`."""
    with suppress(OSError):
        contents = memoryview(Path(path).read_bytes())
        if len(contents) == declared_size(contents) + 4 and _checksum(contents[:-4]) != contents[-4:]:
            raise DamagedError(f"{path}: damaged: its contents do not match its checksum")


def _checksum(contents: bytes | memoryview) -> bytes:
    return zlib.crc32(contents).to_bytes(4, "little")


def check_suffix_matches(path: Path, suffix: str) -> None:
    """Raise UserError if there is a file at `path` whose name has another suffix than the new contents should have."""
    if path.is_file() and path.suffix.lower() != suffix:
        raise UserError(f"{path}: exists and is not a {suffix} file; choose another name")


def replace_text(path: Path, text: str) -> None:
    """Write a text file that replaces `path` in one step, as `replace_file` does."""
    with replacing(path) as partial:
        partial.write_text(text, encoding="utf-8")


def partial_path(path: Path) -> Path:
    """Return the name of a file while it is written."""
    return path.with_name(path.name + ".part")


@contextmanager
def replacing(path: Path, before_rename: Callable[[Path], None] | None = None) -> Iterator[Path]:
    """Yield the name of a file that the body writes, and that then replaces `path`, also if there is a power cut.

    `before_rename(path)` runs once the new file is on the disk.
    """
    partial = partial_path(path)
    try:
        yield partial
        sync(partial)
    except BaseException:
        partial.unlink(missing_ok=True)
        raise
    if before_rename:
        before_rename(path)
    partial.rename(path)
    sync(path.parent)


def open_for_reading(path: Path, file_format: str) -> h5py.File:
    """Open a file of a run, also while it is written and after its writer was killed.

    A file of tables opens even if its end is missing; `rows_after_power_loss` finds the rows that are left.

    Raises:
        MissingFileError: There is no such file.
        UnreadableError: The system refuses to read it.
        ResultsError: The file is truncated, foreign, or of a newer schema.
    """
    try:
        # HDF5 reports missing permissions like damaged files.
        os.close(os.open(path, os.O_RDONLY))
    except FileNotFoundError, NotADirectoryError:
        raise MissingFileError(f"{path}: no such file") from None
    except OSError as error:
        raise UnreadableError(f"{path}: cannot be read: {error.strerror}") from None
    try:
        file = _open(path, has_tables=file_format in (RANK_FORMAT, TRANSITIONS_FORMAT))
    except OSError as error:
        raise _as_results_error(f"{path}: not an HDF5 file, or truncated", error) from error
    try:
        with explain_damage(path, file):
            found, version = file.attrs.get("format"), file.attrs.get("schema_version")
            if found != file_format or version is None:
                raise ResultsError(f"{path}: format is {found!r}; must be {file_format!r}")
            if int(version) > SCHEMA_VERSION:
                raise ResultsError(
                    f"{path}: schema_version is {version}, of a newer galampi; this one reads up to {SCHEMA_VERSION}"
                )
    except BaseException:
        file.close()
        raise
    return file


@contextmanager
def open_run_file(path: Path, file_format: str) -> Iterator[h5py.File]:
    """Open a file as `open_for_reading` does, and report errors of the reads in the body as damage, in one line."""
    with open_for_reading(path, file_format) as file, explain_damage(path, file):
        yield file


@contextmanager
def explain_damage(path: Path, file: h5py.File) -> Iterator[None]:
    """Raise the errors of reading a file as ResultsError, in one line."""
    damage = "not an HDF5 file, or truncated" if isinstance(file, CutShortFile) else "damaged"
    try:
        yield
    except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:
        raise _as_results_error(f"{path}: {damage}", error) from error
    except MemoryError as error:
        raise ResultsError(f"{path}: too large for the memory of this machine: {error}") from error


@contextmanager
def suppress_damage() -> Iterator[None]:
    """Ignore HDF5's errors about a damaged file, but not those of the system, which may pass."""
    try:
        yield
    except (OSError, RuntimeError, KeyError, ValueError) as error:
        if getattr(error, "errno", None):
            raise


def sync(path: Path) -> None:
    """Wait until a file, or the names in a folder, are on the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some file systems cannot sync folders.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


def make_folder(path: Path) -> None:
    """Create a folder with its parents, and wait until their names are on the disk."""
    if not path.is_dir():
        make_folder(path.parent)
        path.mkdir(exist_ok=True)
        sync(path.parent)


def _open(path: Path, *, has_tables: bool) -> h5py.File:
    view = FileView(path)
    is_short = view.size_bytes < view.declared_bytes
    if is_short and (not has_tables or _ends_within_text(path, view.size_bytes)):
        raise OSError(f"it has {view.size_bytes} of {view.declared_bytes} bytes")
    if view.is_left_open:
        return _open_swmr(path)
    # Without a cache of chunks, HDF5 reads only the rows that it is asked for.
    return (CutShortFile if is_short else h5py.File)(view, "r", rdcc_nbytes=0 if has_tables else None)


def _ends_within_text(path: Path, size_bytes: int) -> bool:
    """Return whether a file ends within a global heap, which holds text. HDF5 reads the zeros after it for ever."""
    with path.open("rb") as stream:
        stream.seek(max(size_bytes - _MAX_HEAP_BYTES, 0))
        _, signature, rest = stream.read().rpartition(b"GCOL\1")
    # A heap begins with this signature, and has its size in bytes 8 to 15.
    return bool(signature) and len(signature + rest) < max(int.from_bytes(rest[3:11], "little"), 16)


def _open_swmr(path: Path) -> h5py.File:
    """Open a file in HDF5's mode for one writer and many readers, in which galampi wrote its tables up to 1.2.0."""
    access = h5py.h5p.create(h5py.h5p.FILE_ACCESS)
    access.set_file_locking(False, False)
    # By default HDF5 reads torn metadata 100 times, which never ends. h5py does not offer this setting.
    hdf5 = ctypes.PyDLL(h5py.h5p.__file__)
    hdf5.H5Pset_metadata_read_attempts(ctypes.c_int64(access.id), _MAX_READ_ATTEMPTS)
    flags = h5py.h5f.ACC_RDONLY | h5py.h5f.ACC_SWMR_READ
    try:
        return h5py.File(h5py.h5f.open(os.fsencode(path), flags, access))
    except OSError as error:
        # HDF5 reopens a file only with the flags it is already open with, for example in a notebook.
        if "locking flag values" not in str(error):
            raise
        return h5py.File(path, "r", swmr=True)


def _as_results_error(problem: str, error: Exception) -> ResultsError:
    """Return an error of h5py in one line. One of the system has a number, and may pass, so it is no damage."""
    # A damaged address makes a seek fail with EINVAL.
    kind = DamagedError if getattr(error, "errno", None) in (None, 0, errno.EINVAL) else UnreadableError
    return kind(f"{problem}: {' '.join(str(error).split())}")
