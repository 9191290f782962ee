"""Checks of MPI communication between ranks: windows, speed, and the messages of the job."""

import os
import re
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any

import numpy as np
from mpi4py import MPI

from galampi.errors import UserError
from galampi.gossip.exchange import topology_of
from galampi.gossip.gossip import check_weight_floor
from galampi.gossip.mailbox_protocol import Stage
from galampi.gossip.mpi_mailboxes import Mailboxes
from galampi.gossip.topology import Topology
from galampi.launch.doctor.examination import Examination, Finding, judge, mebibytes
from galampi.runtime.format_numbers import plural

_TYPICAL_PARAMETERS = 1_700_000
_MAX_PAIRS = 120
_SLOW_PUT_BYTES_PER_S = 1e8
_NUM_MESSAGES = 1000
_MESSAGE_PARAMETERS = 1000
_MIN_SHARE_SAVED = 0.05
_SILENCE_S = 20.0
_HANG_S = 120.0
_SLEEP_S = 0.5
_CHOOSE_NETWORK = (
    "choose the network by UCX_NET_DEVICES and UCX_TLS, by FI_PROVIDER, or in Open MPI by OMPI_MCA_btl_tcp_if_include "
    "and OMPI_MCA_osc; or use another MPI library"
)


def check_window(examination: Examination) -> Iterator[Finding]:
    """Allocate the mailboxes of the job; skipped if the job does not start. They need unified memory."""
    job, comm = examination.job, examination.comm
    if examination.num_parameters is None:
        return
    topology = topology_of(job.gossip, comm)
    relay, num_mailboxes = examination.relay, len(topology.in_peers(comm.rank))
    num_bytes = 4 * examination.num_parameters * num_mailboxes + (sum(relay.max_in_bytes) if relay else 0)
    size = mebibytes(comm.allreduce(num_bytes, MPI.MAX))
    reason = job.gossip.topology if topology.max_degree or comm.size == 1 else f"method {job.gossip.method}"
    try:
        if job.gossip.traits.has_weights and not job.gossip.repeatable:
            check_weight_floor(topology, job.gossip.weight_floor, all_peers=job.gossip.peers == "all")
        Mailboxes(comm, topology, examination.num_parameters, form=job.gossip.message, relay=relay).free()
    except UserError as error:
        yield Finding("window", "failed", str(error), "change the job, ask for other nodes, or use another MPI library")
    else:
        yield judge("window", f"{size} of mailboxes per rank ({reason}), unified memory")


def check_network(examination: Examination) -> Iterator[Finding]:
    """Measure the speed of Put and the latency between pairs of nodes, or two ranks of a single node."""
    comm, message_bytes = examination.comm, 4 * (examination.num_parameters or _TYPICAL_PARAMETERS)
    if comm.size == 1:
        yield judge("network", "one rank: no messages")
        return
    # Ranks use the network unless they share memory, also where their nodes have one host name.
    sharing = comm.Split_type(MPI.COMM_TYPE_SHARED)
    nodes = comm.allgather((MPI.Get_processor_name(), sharing.allgather(comm.rank)[0]))
    sharing.Free()
    leaders = [nodes.index(node) for node in dict.fromkeys(nodes)]
    ends, between = (leaders, "nodes") if len(leaders) > 1 else ([0, 1], "ranks of the node")
    pairs = choose_pairs(ends)
    try:
        window = MPI.Win.Allocate(message_bytes, 1, comm=comm)
    except MPI.Exception as error:
        text = f"the MPI library makes no windows between {between} ({error})"
        yield Finding("network", "failed", text, advise_on_missing_windows())
        return
    measured = _measure(comm, window, pairs, message_bytes)
    window.Free()
    slowest = min(measured, key=itemgetter("put_bytes_per_s"))
    longest = max(measured, key=itemgetter("latency_s"))
    num_pairs = len(ends) * (len(ends) - 1) // 2
    text = (
        f"{f'{len(pairs):,} of ' if len(pairs) < num_pairs else ''}{plural(num_pairs, 'pair')} of {between}: Put of "
        f"{mebibytes(message_bytes)} at least {slowest['put_bytes_per_s'] / 1e9:.2f} GB/s, latency at most "
        f"{longest['latency_s'] * 1e6:,.0f} us"
    )
    if len(measured) > 1:
        text += f" (slowest: {slowest['from']} to {slowest['to']}, {longest['from']} to {longest['to']})"
    # The rate of a small message mostly measures latency.
    is_slow = slowest["put_bytes_per_s"] < _SLOW_PUT_BYTES_PER_S and message_bytes > 1 << 20
    advice = "slow: is MPI on the fast network? (UCX_NET_DEVICES, FI_PROVIDER); --json has every pair"
    yield judge("network", text, advice if is_slow else "", {"pairs": measured})


def _measure(
    comm: MPI.Intracomm, window: MPI.Win, pairs: Sequence[tuple[int, int]], message_bytes: int
) -> list[dict[str, Any]]:
    """Return the best rate of Put and the minimum latency between each pair of ranks. Collective."""
    names = [f"rank {rank} on {name}" for rank, name in enumerate(comm.allgather(MPI.Get_processor_name()))]
    window.Lock_all(MPI.MODE_NOCHECK)
    payload = np.zeros(message_bytes, dtype=np.uint8)
    token = np.zeros(1, dtype=np.int64)
    measured = []
    for a, b in pairs:
        comm.Barrier()
        if comm.rank == a:
            put_s, latency_s = [], []
            for _ in range(20):
                began_s = time.perf_counter()
                comm.Send(token, b, 1)
                comm.Recv(token, b, 1)
                latency_s.append((time.perf_counter() - began_s) / 2)
            for _ in range(5):
                began_s = time.perf_counter()
                window.Put(payload, b)
                window.Flush(b)
                put_s.append(time.perf_counter() - began_s)
            rates = {"put_bytes_per_s": message_bytes / min(put_s), "latency_s": min(latency_s)}
            measured.append({**rates, "from": names[a], "to": names[b]})
        elif comm.rank == b:
            for _ in range(20):
                comm.Recv(token, a, 1)
                comm.Send(token, a, 1)
        # The other ranks wait inside MPI, so a Put that needs its target's help gets it.
        comm.Barrier()
    window.Unlock_all()
    return [result for results in comm.allgather(measured) for result in results]


def choose_pairs(ends: Sequence[int]) -> list[tuple[int, int]]:
    """Return the pairs to measure: all pairs of up to 16 ends, else `_MAX_PAIRS` or more, with every end in one. Local.

    Pairs far apart in the list come first, because they probably cross the most switches. Half of the pairs with the
    largest distance, rounded up, contain every end.
    """
    pairs: dict[tuple[int, int], None] = {}
    for distance in range(len(ends) // 2, 0, -1):
        for a, b in zip(ends, [*ends[distance:], *ends[:distance]], strict=True):
            pairs[min(a, b), max(a, b)] = None
    return list(pairs)[: max(_MAX_PAIRS, (len(ends) + 1) // 2)]


def check_messages(examination: Examination) -> Iterator[Finding]:
    """Send a thousand small messages from every rank, while the last rank sleeps at first.

    If a call of MPI hangs, a thread reports that through `Examination.give_up`.
    """
    job, comm, give_up = examination.job, examination.comm, examination.give_up
    try:
        topology = topology_of(job.gossip, comm)
    except UserError:
        return  # An earlier check has reported it.
    if not topology.max_degree:
        reason = "" if comm.size == 1 else f": gossip.method is {job.gossip.method!r}"
        yield judge("messages", f"none{reason}")
        return
    nodes = comm.allgather(MPI.Get_processor_name())
    share = share_between_nodes(topology, nodes)
    share_in_blocks = share_between_nodes(topology, sorted(nodes, key=nodes.index))
    by_transport = ""

    def report_hang() -> None:
        if give_up is not None:
            text = f"a call of MPI has not returned for {_HANG_S:.0f} s{by_transport}"
            give_up(Finding("messages", "failed", text, _CHOOSE_NETWORK))

    timer = threading.Timer(_HANG_S, report_hang)
    timer.start()
    try:
        mailboxes = Mailboxes(comm, topology, _MESSAGE_PARAMETERS)
        transport = name_transport(mailboxes.windows)
        by_transport = f" by {transport}" if transport else ""
        silent = comm.allgather(_exchange(mailboxes, topology, comm.rank))
        if not any(silent):
            mailboxes.free()
    except UserError as error:
        yield Finding("messages", "failed", str(error).partition(";")[0], advise_on_missing_windows())
        return
    finally:
        timer.cancel()
    figures = {"share_leaving_node": share, "share_in_blocks": share_in_blocks, "carrier": transport}
    if edges := [f"rank {peer} to {rank}" for rank, peers in enumerate(silent) for peer in peers]:
        text = f"no message in {_SILENCE_S:.0f} s from {', '.join(edges[:5])}{' and more' * (len(edges) > 5)}"
        yield Finding("messages", "failed", text + by_transport, _CHOOSE_NETWORK, figures)
        return
    advice = ""
    if share > share_in_blocks + _MIN_SHARE_SAVED:
        advice = f"{share_in_blocks:.0%} would with ranks in blocks: srun --distribution=block, mpirun --map-by core"
    text = f"{plural(_NUM_MESSAGES, 'message')} per rank arrived{by_transport}, even at a sleeping rank; "
    text += f"{share:.0%} of the job's messages leave their node"
    yield judge("messages", text, advice, figures)


def share_between_nodes(topology: Topology, nodes: Sequence[str]) -> float:
    """Return the share of messages that go to another node, if all edges carry equally many. Local."""
    leaving = [nodes[rank] != nodes[peer] for rank in range(len(nodes)) for peer in topology.out_peers(rank)]
    return sum(leaving) / len(leaving)


def _exchange(mailboxes: Mailboxes, topology: Topology, rank: int) -> list[int]:
    """Send and receive messages; return the in-peers that are silent if nothing has moved for `_SILENCE_S`."""
    z = np.zeros(_MESSAGE_PARAMETERS, np.float32)
    num_edges = len(topology.out_peers(rank))
    left, moved_s = [_NUM_MESSAGES // num_edges] * num_edges, time.monotonic()
    if rank == topology.num_ranks - 1:
        time.sleep(_SLEEP_S)
    while any(left) or not mailboxes.finish():
        num_left = sum(left)
        for edge in range(num_edges):
            if left[edge] and mailboxes.push(edge, z, 0.0, 0, 0.0) is not None:
                left[edge] -= 1
        waiting = mailboxes.poll()
        for edge in waiting:
            mailboxes.acknowledge(edge)
        if waiting or sum(left) < num_left:
            moved_s = time.monotonic()
        elif time.monotonic() - moved_s > _SILENCE_S:
            return [peer for peer in topology.in_peers(rank) if mailboxes.stages[peer] < Stage.SENT_ALL]
        time.sleep(0)
    return []


def name_transport(windows: Iterable[MPI.Win]) -> str:
    """Return the part of the MPI library that carries windows, as `osc/rdma` or `ch4:ucx`; '' if it is unknown. Local.

    MPICH names it with its version. Intel MPI has libfabric alone, with a provider from the environment. Open MPI
    chooses a component for each window and names the window after it, except that of shared memory.
    """
    version = MPI.Get_library_version()
    if device := re.search(r"MPICH Device:\s*(.*)", version):
        return device[1].strip()
    if version.startswith("Intel"):
        provider = os.environ.get("I_MPI_OFI_PROVIDER", os.environ.get("FI_PROVIDER"))
        return f"ch4:ofi, provider {provider}" if provider else "ch4:ofi"
    if not version.startswith("Open MPI"):
        return ""
    names = (re.match(r"(\w+) window ", window.Get_name()) for window in windows)
    return ", ".join(dict.fromkeys(f"osc/{name[1] if name else 'sm'}" for name in names))


def advise_on_missing_windows() -> str:
    """Return advice for a library that creates no window between nodes. Local."""
    if MPI.Get_library_version().startswith("Open MPI v4"):
        return (
            "over TCP, Open MPI 4 supports RMA windows only without threads: export MPI4PY_RC_THREAD_LEVEL=serialized "
            "OMPI_MCA_osc=pt2pt,sm; or use UCX: export OMPI_MCA_osc=ucx,sm; or use Open MPI 5"
        )
    return _CHOOSE_NETWORK
