"""The bytes of a file as galampi's reader hands them to HDF5.

HDF5 shares its caches among all who open a path in one process, so a dataset that a notebook still holds would hide
newer rows. A Python file object shares nothing.

In a growing file, each commit overwrites the lengths of the columns, and a power loss may tear that write. So the file
ends with an appendix, which HDF5 ignores: the place of each length, and the number of rows that the column has space
for. The view shows these numbers instead of the lengths, and the checksums say which rows are whole.
"""

import os
import struct
from bisect import bisect_left
from collections.abc import Iterable
from io import FileIO
from pathlib import Path
from typing import Any

_SIGNATURE = b"\x89HDF\r\n\x1a\n"
_APPENDIX = b"galampi capacities"
_ENTRY = struct.Struct("<QQ")


def make_appendix(capacities: Iterable[tuple[int, int]]) -> bytes:
    """Return the appendix for pairs of the place of a column's length, and the column's capacity in rows."""
    return _APPENDIX + b"".join(_ENTRY.pack(*each) for each in sorted(capacities))


def declared_size(superblock: bytes | memoryview) -> int:
    """Return the size of an HDF5 file by its first bytes; 0 for other files. See the HDF5 File Format Specification."""
    if len(superblock) < 48 or superblock[:8] != _SIGNATURE:
        return 0
    return int.from_bytes({0: superblock[40:48], 3: superblock[28:36]}.get(superblock[8], b""), "little")


class FileView(FileIO):
    """A file for reading. If it is cut short, zeros take the place of its end.

    Attributes:
        size_bytes: Size on the disk.
        declared_bytes: Size that HDF5 expects.
        is_left_open: Whether HDF5 itself is writing the file, or was killed while it did.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        superblock = self.read(48)
        self.size_bytes, self.declared_bytes = os.fstat(self.fileno()).st_size, declared_size(superblock)
        # Byte 11 of a superblock of version 3 holds the file consistency flags.
        self.is_left_open = bool(self.declared_bytes and superblock[8] == 3 and superblock[11])
        self._capacities: list[tuple[int, int]] = []
        self.seek(min(self.declared_bytes, self.size_bytes))
        if self.read(len(_APPENDIX)) == _APPENDIX:
            entries = self.read()
            self._capacities += _ENTRY.iter_unpack(entries[: len(entries) - len(entries) % _ENTRY.size])

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Move to a place. The end is at least where HDF5 expects it."""
        if whence == os.SEEK_END:
            return super().seek(max(self.size_bytes, self.declared_bytes) + offset)
        return super().seek(offset, whence)

    def readinto(self, buffer: Any) -> int:
        """Fill the whole buffer."""
        view, start, done = memoryview(buffer).cast("B"), self.tell(), 0
        while done < len(view) and (num_bytes := super().readinto(view[done:])):
            done += num_bytes
        view[done:] = bytes(len(view) - done)
        first, stop = (bisect_left(self._capacities, (each,)) for each in (start, start + len(view) - 7))
        for place, capacity in self._capacities[first:stop]:
            struct.pack_into("<Q", view, place - start, capacity)
        return len(view)

    def __del__(self) -> None:
        self.close()  # h5py drops the file when it closes its own.
