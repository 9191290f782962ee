"""Under UCX over TCP, rank 1 freezes just when rank 0 flushes it. Rank 0 must wait, and go on afterwards."""

import os
import sys
import threading
import time

import psutil
import torch
from mpi4py import MPI
from separate_nodes import SeparateNodes

from galampi import GossipOptimizer


class FreezesBeforeFlush:
    """A window that suspends its peer before the next flush."""

    def __getattr__(self, name: str) -> object:
        return getattr(window, name)

    def Flush(self, rank: int) -> None:  # noqa: N802 mpi4py's name
        mailboxes._remote = window
        peer.suspend()
        while peer.status() != psutil.STATUS_STOPPED:
            time.sleep(1e-3)
        threading.Thread(target=resume_when_rank_waits, daemon=True).start()
        window.Flush(rank)


def resume_when_rank_waits() -> None:
    while not has_waited.is_set():
        frame = sys._current_frames()[threading.main_thread().ident]
        if frame.f_code.co_qualname == "Waiting.until":
            has_waited.set()
        time.sleep(1e-3)
    peer.resume()


def step() -> None:
    optimizer.zero_grad()
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    time.sleep(1e-3)


comm = SeparateNodes(MPI.COMM_WORLD)
peer, has_waited = psutil.Process(comm.bcast(os.getpid(), root=1)), threading.Event()
model = torch.nn.Linear(1, 1)
with GossipOptimizer(torch.optim.SGD(model.parameters(), 1e-3), comm=comm) as optimizer:
    mailboxes = optimizer._exchange.mailboxes
    if comm.rank == 0:
        window, mailboxes._remote = mailboxes._remote, FreezesBeforeFlush()
        while not has_waited.is_set():
            step()
    goal = optimizer.gossip.received.sum() + 20
    while optimizer.gossip.received.sum() < goal:
        step()
    done = comm.Ibarrier()
    while not done.Test():
        step()
