"""Open and replace files so that no crash leaves half of one.

Every HDF5 file of a run has two root attributes: `format` and `schema_version`.
"""

import errno
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path

import h5py

from galampi.errors import ResultsError, UnreadableError, UserError
from galampi.results.schema import SCHEMA_VERSION

LIBVER = ("v110", "v110")
"""Oldest file format that can be read while it is written; HDF5 1.10 (2016) and newer read it."""


def create_hdf5(target: Path | BytesIO, file_format: str) -> h5py.File:
    """Create an HDF5 file with `format` and `schema_version`, over an existing one."""
    # Every file has one writer and appears by rename, so it needs no lock; some cluster file systems refuse locks.
    file = h5py.File(target, "w", libver=LIBVER, locking=False)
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
def replace_file(path: Path, file_format: str, previous: Path | None = None) -> Iterator[h5py.File]:
    """Write a new HDF5 file that replaces `path` in one step once it is complete and on the disk.

    Whenever the process is killed, `path` is the old file or the new one. If the body raises, or the disk is full, the
    old file stays. With `previous` the old file moves there when it is replaced.
    """
    # Build the file in memory: after a failed write HDF5 cannot close it, and may crash when it closes the next one.
    contents = BytesIO()
    with create_hdf5(contents, file_format) as file:
        yield file
    with translate_write_errors(path), replacing(path, previous) as partial:
        partial.write_bytes(contents.getvalue())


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
def replacing(path: Path, previous: Path | None = None) -> Iterator[Path]:
    """Yield the name of a file that the body writes, and that then replaces `path`, also if there is a power cut.

    The old file moves to `previous`, if given. There is always a file at `path`, except for a moment on file systems
    without hard links between folders.
    """
    partial = partial_path(path)
    try:
        yield partial
        _sync(partial)
    except BaseException:
        partial.unlink(missing_ok=True)
        raise
    if previous is not None and path.exists():
        previous.unlink(missing_ok=True)
        try:
            previous.hardlink_to(path)
        except OSError:
            path.replace(previous)
    partial.rename(path)
    _sync(path.parent)


def open_for_reading(path: Path, file_format: str) -> h5py.File:
    """Open a file of a run, also while it is written and after its writer was killed.

    Raises:
        FileNotFoundError: There is no such file.
        UnreadableError: The system refuses to read it.
        ResultsError: The file is truncated, foreign, or of a newer schema.
    """
    try:
        # HDF5 reports missing permissions like damaged files.
        os.close(os.open(path, os.O_RDONLY))
    except (FileNotFoundError, NotADirectoryError):
        raise FileNotFoundError(path) from None
    except OSError as error:
        raise UnreadableError(f"{path}: cannot be read: {error.strerror}") from None
    try:
        try:
            file = _open(path)
        except OSError:
            # The writer may have closed the file, or a resume replaced it, between the two reads of `_open`.
            file = _open(path)
    except OSError as error:
        raise ResultsError(f"{path}: not an HDF5 file, or truncated: {_one_line(error)}") from error
    try:
        with _explain_damage(path):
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
    """Open a file of a run, and report errors of the reads in the body as damage, in one line.

    Raises:
        FileNotFoundError: There is no such file.
        ResultsError: As `open_for_reading`, or the body reads something missing or damaged.
    """
    with open_for_reading(path, file_format) as file, _explain_damage(path):
        yield file


@contextmanager
def _explain_damage(path: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:
        raise ResultsError(f"{path}: damaged: {_one_line(error)}") from error
    except MemoryError as error:
        raise ResultsError(f"{path}: too large for the memory of this machine: {_one_line(error)}") from error


def _sync(path: Path) -> None:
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


def _open(path: Path) -> h5py.File:
    with path.open("rb") as stream:
        superblock = stream.read(48)
        size_bytes = stream.seek(0, os.SEEK_END)
    # HDF5 File Format Specification, superblock version 3: byte 11 holds the file consistency flags, which are set
    # while a writer has the file open, and stay set if it is killed; bytes 28 to 35 hold the end of the file.
    # Such a file opens with swmr=True only. In that mode HDF5 waits for a truncated file to grow: it reads zeros, or
    # retries forever.
    swmr = len(superblock) == 48 and superblock[8] == 3 and superblock[11] > 0
    if swmr and size_bytes < (end := int.from_bytes(superblock[28:36], "little")):
        raise OSError(f"it has {size_bytes} of {end} bytes")
    try:
        return h5py.File(path, "r", swmr=swmr, locking=False)
    except OSError as error:
        # HDF5 reopens a file only with the flags it is already open with, for example by xarray in a notebook.
        if "locking flag values" not in str(error):
            raise
        return h5py.File(path, "r", swmr=swmr)


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())
