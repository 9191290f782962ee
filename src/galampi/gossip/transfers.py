"""How a vector gets into and out of the mailboxes. `training/device_transfers.py` has the subclass for a GPU."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from numpy.typing import NDArray


class Transfers:
    """Copies of a vector that is a numpy array, which end at once. Those of a device end later, in their order."""

    is_on_host = True

    def write(self, z: Any, into: NDArray[np.uint8]) -> None:
        """Begin to copy the bytes of `z`."""
        into[:] = z.view(np.uint8)

    def after_copies(self, call: Callable[[], None]) -> None:
        """Call a function once all copies so far have ended: now, or in `advance`."""
        call()

    def advance(self) -> bool:
        """Make the calls that are due, and return whether none is left. Does not wait."""
        return True

    def read(self, z: Any) -> Any:
        """Return `z` as an array. This waits for a device."""
        return z

    @contextmanager
    def edit(self, z: Any) -> Iterator[Any]:
        """Yield the result of `read`, and bring its changes back to `z`."""
        yield z

    def register(self, memory: NDArray[np.uint8]) -> None:
        """Prepare memory of the mailboxes for copies, until `close`."""

    def close(self) -> None:
        """Wait for all copies, and release the memory."""
