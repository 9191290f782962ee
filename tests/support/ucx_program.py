"""Three ranks gossip as if each had a node of its own, and two go on while the third is suspended."""

import os
import sys
import time
from collections.abc import Callable

import numpy as np
import psutil
from mpi4py import MPI
from separate_nodes import SeparateNodes

from galampi.gossip import Gossip, Mailboxes, PushSum, complete

NUM_MESSAGES, NUM_MESSAGES_OF_PAIR = 20, 400
"""The pair makes over 2000 operations, at which Open MPI would wait for a flush of all peers."""


comm = SeparateNodes(MPI.COMM_WORLD)
last = psutil.Process(comm.bcast(os.getpid(), root=2))
z = np.full(100_000, comm.rank, np.float32)
with Mailboxes(comm, complete(3), z.size) as mailboxes:
    assert mailboxes.windows[-1].Get_name().startswith(f"{sys.argv[1]} window")
    gossip = Gossip(mailboxes, PushSum())

    def gossip_until(is_done: Callable[[], bool]) -> None:
        while not is_done():
            gossip.step(z)
            time.sleep(1e-3)

    def exchange_messages() -> None:
        """Gossip until every rank has got messages from all others. Only the mailboxes call MPI until this one has."""
        goal = gossip.received + NUM_MESSAGES
        gossip_until(lambda: all(gossip.received >= goal))
        gossip_until(comm.Ibarrier().Test)

    exchange_messages()
    pair = comm.Split(comm.rank // 2)
    if os.environ.get("UCX_TLS") == "tcp,self":
        # Freeze between flushes. A rank that freezes within one cuts its peer off, which `cut_off_program.py` tests.
        while mailboxes._calls:
            time.sleep(1e-3)
        comm.Barrier()
        while comm.rank < 2 and last.status() != psutil.STATUS_STOPPED:
            time.sleep(1e-3)
    if comm.rank == 2:
        last.suspend()
    else:
        gossip_until(lambda: last.status() == psutil.STATUS_STOPPED)
        mailboxes.beat(0)  # A write that the suspended rank cannot answer.
        goal = gossip.received.sum() + NUM_MESSAGES_OF_PAIR
        gossip_until(lambda: gossip.received.sum() >= goal)
        gossip_until(pair.Ibarrier().Test)
        last.resume()
    exchange_messages()
    gossip.drain(z)
assert np.ptp(z) == 0, "a message was torn"
weight, mass = comm.allreduce(np.array([1, z[0]]) * gossip.mixing.weight)
assert abs(weight - 3) < 1e-9 and abs(mass - 3) < 1e-4, (weight, mass)
