"""Mailboxes of several ranks in the memory of one process."""

import runpy
from pathlib import Path

import numpy as np

from galampi.gossip import Topology
from galampi.gossip.averaging import Message
from galampi.gossip.topology import from_function

EXAMPLES = runpy.run_path(str(Path(__file__).parents[2] / "jobs/graphs.py"))


def example(name: str):
    """Return a function from the number of ranks to the topology of a graph in `jobs/graphs.py`."""
    return lambda num_ranks: from_function(EXAMPLES[name], num_ranks)


star, torus, random_graph, between_nodes = map(example, ("star", "torus", "random_graph", "between_nodes"))
random_matching = example("random_matching")


def funnel(num_ranks: int) -> Topology:
    """Return a ring whose ranks also send to rank 0. With equal shares, each would hold half its in-peer's weight."""
    return Topology(num_ranks, graph=[[(rank + 1) % num_ranks, 0] for rank in range(num_ranks)])


class MemoryMailboxes:
    """Mailboxes of all ranks, without MPI."""

    def __init__(self, topology: Topology) -> None:
        self.slots: list[dict[int, Message]] = [{} for _ in range(topology.num_ranks)]
        self.ends = [MemoryEnd(self, topology, rank) for rank in range(topology.num_ranks)]


class MemoryEnd:
    vector_bytes, num_ranks_on_node, edited_at = 8, 1, 0

    def __init__(self, mailboxes: MemoryMailboxes, topology: Topology, rank: int) -> None:
        self.topology = topology
        self.rank = rank
        self.progress = np.zeros(topology.num_ranks, dtype=np.int64)
        self._slots = mailboxes.slots

    def require(self, z) -> None:
        pass

    def push(self, edge, z, weight, update, time_s, moved):
        peer = self.topology.out_peers(self.rank)[edge]
        slots, edge = self._slots[peer], self.topology.in_edge(self.rank, peer)
        if edge in slots:
            return None
        slots[edge] = Message(z.copy(), weight, update, time_s, self.progress, moved, self.edited_at)
        return z

    def poll(self):
        return dict(self._slots[self.rank])

    def acknowledge(self, edge) -> None:
        del self._slots[self.rank][edge]

    def finish(self) -> bool:
        return True
