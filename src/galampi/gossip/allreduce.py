"""The synchronous mean of an array over all ranks, which is safe when ranks stop at different steps.

An average has two collectives. The first gathers a header from each rank, and the second sums the arrays. A rank that
has stopped joins neither. The others then give up the first one, which cannot have ended on any rank, and begin no
further one. `close` completes it.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from galampi.errors import BrokenRunError, UserError
from galampi.gossip.averaging import Int64s
from galampi.gossip.waiting import Waiting


class AllReduce:
    """Averages arrays over all ranks.

    Attributes:
        progress: Progress counter of every rank at the last average, such as its env steps, [n] int64.
        stop: Whether some rank has asked to stop in the last average.
        sent_bytes: Bytes that this rank would have sent in ring allreduces: 2 (n - 1) / n times those of the arrays.
        is_broken: Whether an average has ended in an error, so that `close` may never return.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        gives_up: Callable[[float, float], bool] = lambda waited_s, own_s: False,
        num_steps: int = 1,
        has_any_left: Callable[[], bool] = lambda: False,
    ) -> None:
        """Join the averaging. Local.

        Args:
            comm: Ranks that average together. If ranks may leave, it must have no other use.
            gives_up: Callback that returns True to stop waiting for the slowest rank. It gets the seconds waited so
                far, and this rank's typical time for `num_steps` calls of `average`, without waiting.
            num_steps: Number of calls of `average` in an update.
            has_any_left: Callback that returns True once some rank, or this one, begins no further average.
        """
        self._comm, self._waiting, self._has_any_left = comm, Waiting(gives_up, num_steps), has_any_left
        self.progress: Int64s = np.zeros(comm.size, dtype=np.int64)
        self.stop, self.sent_bytes, self.is_broken = False, 0, False
        # MPI still uses these buffers after this rank has given up waiting.
        self._header, self._headers, self._sum = np.zeros(6), np.zeros((comm.size, 6)), np.zeros(0, np.uint8)
        self._unfinished: MPI.Request | None = None

    def average(
        self, array: NDArray[Any], weight: float, progress: int, *, stop: bool, checksum: int = 0, step: int = 0
    ) -> bool:
        """Replace x by sum_i weight_i x_i / sum_i weight_i. Collective over comm; waits for the slowest rank.

        Args:
            array: Floats x, not empty; changed in place, and only if the result is True.
            weight: Weight of this rank. If all weights are 0, the ranks count equally.
            progress: Progress counter of this rank.
            stop: Whether this rank asks to stop; all ranks see it in this same call.
            checksum: Checksum of the parameters, which must be equal on all ranks.
            step: Number of the optimizer step, which must be equal on all ranks.

        Returns:
            False if a rank has left.

        Raises:
            LostRankError: `gives_up` returned True.
            BrokenRunError: On every rank: the checksums differ.
            UserError: On every rank: the steps, or the sizes of the arrays, differ.
        """
        if self._has_any_left():
            return False
        self._waiting.begin_step()
        self._header[:] = weight, progress, stop, checksum, step, array.nbytes
        request, self.is_broken = self._comm.Iallgather(self._header, self._headers), True
        self._waiting.until(lambda: request.Test() or self._has_any_left())
        if not request.Test():
            self._unfinished, self.is_broken = request, False
            return False
        weights, self.progress[:], stops, *_ = self._headers.T
        self.stop = bool(stops.any())
        self._check_headers()
        if self._sum.size < array.nbytes:
            self._sum = np.empty(array.nbytes, np.uint8)
        total = self._sum[: array.nbytes].view(array.dtype).reshape(array.shape)
        np.multiply(array, array.dtype.type(weight / weights.sum() if weights.any() else 1 / len(weights)), out=total)
        self._waiting.until(self._comm.Iallreduce(MPI.IN_PLACE, total).Test)
        array[...], self.is_broken = total, False
        self.sent_bytes += 2 * (len(weights) - 1) * array.nbytes // len(weights)
        return True

    def close(self) -> None:
        """Complete the collective that ranks may have given up, and free the communicator. Collective over comm."""
        (self._unfinished or self._comm.Iallgather(self._header, self._headers)).Wait()
        self._comm.Free()

    def _check_headers(self) -> None:
        rank, differs = self._comm.rank, self._headers != self._header
        if others := np.flatnonzero(differs[:, 4:].any(axis=1)).tolist():
            own, other = (f"{size:.0f} bytes in step {step:.0f}" for step, size in self._headers[[rank, others[0]], 4:])
            raise UserError(f"rank {rank} averages {own}, and rank {others[0]} {other}; all ranks must do the same")
        if others := np.flatnonzero(differs[:, 3]).tolist():
            raise BrokenRunError(
                f"rank {rank} and ranks {others} no longer have the same parameters, which allreduce needs; "
                "different processor models round differently, so resume the job on nodes of one model"
            )
