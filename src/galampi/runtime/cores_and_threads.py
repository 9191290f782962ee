"""Nodes, cores and threads of the ranks."""

import os
from dataclasses import dataclass

from mpi4py import MPI

from galampi.runtime.format_numbers import plural
from galampi.runtime.launcher import num_cores, own_cpus


@dataclass(frozen=True)
class Placement:
    """Node, cores and threads of a rank."""

    hostname: str
    rank_on_node: int
    num_ranks_on_node: int
    cpus: frozenset[int]  # Cores this rank may use.
    num_cores: int  # Number of `cpus`, or fewer under a container's quota.
    num_sharing: int  # Number of ranks whose cores overlap with this rank's, itself included.
    num_threads: int  # Threads of the simulators; torch runs in turn with them.
    num_torch_threads: int  # Equal to `num_threads`, unless OMP_NUM_THREADS sets it.

    def __str__(self) -> str:
        cores = plural(self.num_cores, "core")
        if self.num_cores < len(self.cpus):
            cores += f" (by quota, of {len(self.cpus)})"
        shared = f" shared by {self.num_sharing} ranks" if self.num_sharing > 1 else ""
        torch = f"{plural(self.num_torch_threads, 'thread')} for torch"
        if self.num_torch_threads != self.num_threads:
            torch += " (OMP_NUM_THREADS)"
        return f"{self.hostname}: {cores}{shared}, {torch}, {plural(self.num_threads, 'thread')} for the simulators"


def find_placement(comm: MPI.Intracomm) -> Placement:
    """Return the node, cores and threads of this rank. Collective over comm."""
    node = comm.Split_type(MPI.COMM_TYPE_SHARED)
    cpus = own_cpus()
    all_cpus = node.allgather(cpus)
    num_sharing = sum(not cpus.isdisjoint(other) for other in all_cpus)
    cores = num_cores()
    num_threads = max(1, cores // num_sharing)
    torch_threads = os.environ.get("OMP_NUM_THREADS", "")
    placement = Placement(
        hostname=MPI.Get_processor_name(),
        rank_on_node=node.rank,
        num_ranks_on_node=node.size,
        cpus=cpus,
        num_cores=cores,
        num_sharing=num_sharing,
        num_threads=num_threads,
        num_torch_threads=(int(torch_threads) if torch_threads.isdecimal() else 0) or num_threads,
    )
    node.Free()
    return placement
