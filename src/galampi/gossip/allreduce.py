"""Synchronous averaging of gradients over all ranks at every optimizer step, `gossip.method = "allreduce"`."""

from collections.abc import Callable

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from galampi.errors import BrokenRunError
from galampi.gossip.averaging import Int64s
from galampi.gossip.waiting import Waiting


class AllReduce:
    """Averages gradients over all ranks, so that n ranks are one learner with n times the batch.

    Attributes:
        progress: Progress counter of every rank, such as its env steps, [n] int64.
        stop: Whether some rank has asked to stop.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        gives_up: Callable[[float, float], bool] = lambda waited_s, own_s: False,
        num_steps: int = 1,
    ) -> None:
        """Join the averaging. Local.

        Args:
            comm: Ranks that average together.
            gives_up: Callback that returns True to stop waiting for the slowest rank. It gets the seconds waited so
                far, and this rank's typical time for an update, without waiting.
            num_steps: Number of calls of `average` in an update.
        """
        self._comm = comm
        self._waiting = Waiting(gives_up, num_steps)
        self.progress: Int64s = np.zeros(comm.size, dtype=np.int64)
        self.stop = False

    def average(
        self, gradient: NDArray[np.float32], num_samples: int, progress: int, *, stop: bool, checksum: int = 0
    ) -> None:
        """Replace `gradient` by the mean over the samples of all ranks.

        g <- sum_i num_samples_i g_i / sum_i num_samples_i. Collective over comm; waits for the slowest rank.

        Args:
            gradient: Mean gradient over this rank's samples, [P] float32; changed in place.
            num_samples: Number of this rank's samples; with 0 its gradient does not count.
            progress: Progress counter of this rank.
            stop: Whether this rank asks to stop; all ranks see it in this same call.
            checksum: Checksum of the parameters, which must be equal on all ranks.

        Raises:
            LostRankError: `gives_up` returned True.
            BrokenRunError: On every rank: the checksums differ.
        """
        self._waiting.begin_step()
        gathered = np.empty((self._comm.size, 4), dtype=np.int64)
        own = np.array([num_samples, progress, stop, checksum], dtype=np.int64)
        # Keep the buffers alive: MPI still uses them if this rank stops waiting.
        self._buffers = own, gathered
        self._waiting.until(self._comm.Iallgather(own, gathered).Test)
        self.progress[:] = gathered[:, 1]
        self.stop = bool(gathered[:, 2].any())
        if (gathered[:, 3] != checksum).any():
            others = np.flatnonzero(gathered[:, 3] != checksum).tolist()
            raise BrokenRunError(
                f"rank {self._comm.rank} and ranks {others} no longer have the same parameters, which allreduce needs; "
                "different processor models round differently, so resume the job on nodes of one model"
            )
        gradient *= np.float32(num_samples / max(1, gathered[:, 0].sum()))
        self._waiting.until(self._comm.Iallreduce(MPI.IN_PLACE, gradient).Test)
