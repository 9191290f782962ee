"""Gossip: ranks average a vector peer to peer, through one-sided MPI windows, without waiting for each other.

This package needs only numpy and MPI, and can be used alone:

    import numpy as np
    from mpi4py import MPI
    from galampi.gossip import Gossip, Mailboxes, PushSum, exponential

    comm = MPI.COMM_WORLD
    z = np.full(1000, comm.rank, dtype=np.float32)
    with Mailboxes(comm, exponential(comm.size), z.size) as mailboxes:
        gossip = Gossip(mailboxes, PushSum())
        for _ in range(1000):
            gossip.step(z)
        gossip.drain(z)
    print(comm.rank, z[0])  # close to the mean of all ranks
"""

from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from galampi.gossip.averaging import PushSum
    from galampi.gossip.gossip import Gossip
    from galampi.gossip.methods import Method, MethodSetup, PushSumMethod, Step
    from galampi.gossip.mpi_mailboxes import Mailboxes
    from galampi.gossip.topology import Topology, complete, exponential, ring
    from galampi.job.method_traits import Traits

_MODULES = {
    **dict.fromkeys(("Method", "MethodSetup", "PushSumMethod", "Step"), "gossip.methods"),
    **dict.fromkeys(("Topology", "complete", "exponential", "ring"), "gossip.topology"),
    "Gossip": "gossip.gossip",
    "Mailboxes": "gossip.mpi_mailboxes",
    "PushSum": "gossip.averaging",
    "Traits": "job.method_traits",
}
if not TYPE_CHECKING:
    __all__ = list(_MODULES)

    def __getattr__(name: str) -> Any:
        """Import a public name at its first use, so that the module of a user's method or graph starts no MPI."""
        if name not in _MODULES:
            raise AttributeError(f"module 'galampi.gossip' has no attribute {name!r}")
        return resolve_name(f"galampi.{_MODULES[name]}:{name}")

    def __dir__() -> list[str]:
        return __all__
