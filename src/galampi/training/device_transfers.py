"""Copies messages between a flat vector on a GPU and the mailboxes, by DMA and without waiting.

The copies join the stream of the learner's kernels, so they see the vector as it is at their call. A flag or an
acknowledgement follows once its copy has ended, which it has when the next actions come back.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from galampi.gossip.transfers import Transfers

_PORTABLE = 1
"""cudaHostRegisterPortable: the memory counts as pinned for every GPU."""


class DeviceTransfers(Transfers):
    """Transfers of a vector that is a tensor on a GPU."""

    is_on_host = False

    def __init__(self, device: torch.device) -> None:
        self._device, self._addresses = device, list[int]()
        self._pending: deque[tuple[torch.cuda.Event, Callable[[], None]]] = deque()

    def lerp(self, z: Any, other: np.ndarray, share: float) -> None:
        """Begin to average a payload into `z`, on the GPU; see `galampi.gossip.averaging.lerp`."""
        z.lerp_(torch.from_numpy(other).to(self._device, non_blocking=True), share)

    def write(self, z: Tensor | np.ndarray, into: np.ndarray) -> None:
        """Begin to copy the bytes of `z`, or of the array that it was compressed to."""
        torch.from_numpy(into).copy_(torch.as_tensor(z).view(torch.uint8), non_blocking=True)

    def after_copies(self, call: Callable[[], None]) -> None:
        """Let `advance` call a function once all copies so far have ended."""
        self._pending.append((torch.cuda.current_stream(self._device).record_event(), call))

    def advance(self) -> bool:
        """Make the calls that are due, and return whether none is left. Does not wait."""
        while self._pending and self._pending[0][0].query():
            self._pending.popleft()[1]()
        return not self._pending

    def read(self, z: Tensor) -> np.ndarray:
        """Return a copy of `z` in pinned memory."""
        return torch.empty(z.shape, dtype=z.dtype, pin_memory=True).copy_(z).numpy()

    @contextmanager
    def edit(self, z: Tensor) -> Iterator[np.ndarray]:
        """Yield a copy of `z` on the host, and then begin to copy it back."""
        pinned = torch.empty(z.shape, dtype=z.dtype, pin_memory=True).copy_(z)
        yield pinned.numpy()
        z.copy_(pinned, non_blocking=True)

    def register(self, memory: np.ndarray) -> None:
        """Pin memory of the mailboxes. Where the system refuses that, its copies wait."""
        if int(torch.cuda.cudart().cudaHostRegister(memory.ctypes.data, memory.nbytes, _PORTABLE)) == 0:
            self._addresses.append(memory.ctypes.data)
        else:
            with suppress(RuntimeError):  # CUDA would report the refusal again at the next kernel.
                torch.ones(1, device=self._device)

    def close(self) -> None:
        """Wait for all copies, and unpin the memory."""
        torch.cuda.synchronize(self._device)
        while self._addresses:
            torch.cuda.cudart().cudaHostUnregister(self._addresses.pop())
