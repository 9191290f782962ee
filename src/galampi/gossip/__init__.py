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

from galampi.gossip.allreduce import AllReduce
from galampi.gossip.averaging import Message, PushSum, UniformAverage
from galampi.gossip.compression import Form
from galampi.gossip.end_timeout import SIGNAL_TIMEOUT_S, EndTimeout, shares_progress
from galampi.gossip.exchange import Gossip, check_weight_floor
from galampi.gossip.mailbox_protocol import MailboxRules, Stage
from galampi.gossip.mpi_mailboxes import Mailboxes
from galampi.gossip.old_names import SIGNALLED_PATIENCE_S, Patience, is_heard_of, refuse_silence
from galampi.gossip.topology import Topology, complete, edgeless, exponential, ring, topology_of

__all__ = [
    "SIGNALLED_PATIENCE_S",
    "SIGNAL_TIMEOUT_S",
    "AllReduce",
    "EndTimeout",
    "Form",
    "Gossip",
    "MailboxRules",
    "Mailboxes",
    "Message",
    "Patience",
    "PushSum",
    "Stage",
    "Topology",
    "UniformAverage",
    "check_weight_floor",
    "complete",
    "edgeless",
    "exponential",
    "is_heard_of",
    "refuse_silence",
    "ring",
    "shares_progress",
    "topology_of",
]
