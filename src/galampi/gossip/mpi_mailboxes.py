"""Mailboxes in one-sided MPI windows.

`galampi.gossip.mailbox_protocol` decides when a message may be sent; this module stores it so that it arrives whole.
The memory of a rank holds the words of that protocol, and then a slot for each in-edge:

    header     number of the message, the place of the attachment, and all fields of `Message` except the payload
    payload    parameters, possibly compressed
    attachment rows of a `Relay`, if there is one

Ranks of one node share this memory and use plain loads and stores, so no call blocks. Ranks of other nodes write to it
through a second window, from background threads that wait for the network.

Open MPI's component for UCX needs other calls. Its requests and its `Sync` wait for every peer, so one frozen rank
would stop them all. Its flushes and atomic writes spin, and lock out the other threads meanwhile. So with UCX one
thread makes all calls on the second window: plain puts and gets, and a flush only of a peer that has just answered.
Over TCP that flush needs one more answer. If the peer freezes in between, this rank `is_cut_off` until it answers.

|  purpose            | within a node        | between nodes                     |
|---------------------|----------------------|-----------------------------------|
|  create the window  | Win_allocate_shared  | Win_create, over the same memory  |
|  write a message    | a copy               | Rput                              |
|  complete it        | Win_sync             | Rget, then Win_flush              |
|  write a word       | a store of 8 bytes   | Rget_accumulate, or a put         |

Each rank holds shared locks on all ranks for the whole job, and needs the unified memory model. Without
`MPI_THREAD_MULTIPLE`, it makes the network calls itself whenever it looks at its mailboxes.
"""

import math
import os
import threading
import time
from collections.abc import Hashable, Iterator
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple, Self, cast

import numpy as np
from mpi4py import MPI
from numpy.typing import DTypeLike, NDArray

from galampi.errors import UserError
from galampi.gossip.averaging import Message
from galampi.gossip.compression import Bytes, Form
from galampi.gossip.mailbox_protocol import MailboxRules
from galampi.gossip.network_calls import NetworkThreads, PolledCalls
from galampi.gossip.topology import Graph, Topology
from galampi.gossip.transfers import Transfers
from galampi.gossip.transition_relay import Relay
from galampi.runtime.errors_of_ranks import raise_on_all_ranks

_CACHE_LINE_BYTES = 64
# Window calls take int counts; mpi4py has no big-count form of them (open-mpi/ompi#13151).
_MAX_PUT_BYTES = 1 << 30
_SHARED_MEMORY = "/dev/shm"
_NETWORK_PERIOD_S = 1e-3
_CUT_OFF_S = 1.0
_MAX_UCX_CALLS = 300
"""A call has two or three operations. Beyond 1000 of them, Open MPI flushes all peers."""


class _Slot(NamedTuple):
    """Views of a mailbox: all its bytes, its header of the shape [1], and its payload with the attachment."""

    memory: Bytes
    header: NDArray[Any]
    payload: Bytes


class Mailboxes(MailboxRules):
    """Mailboxes of one rank in MPI windows: it reads its own, and writes to one mailbox of each out-peer.

    Attributes:
        sent_bytes: Size of the payloads and attachments of all messages that this rank has sent.
    """

    sent_bytes, _in_mpi_since_s = 0, math.inf

    def __init__(
        self,
        comm: MPI.Intracomm,
        topology: Topology | Graph,
        num_parameters: int,
        *,
        dtype: DTypeLike = np.float32,
        form: Form = "full",
        num_exact: int = 0,
        relay: Relay | None = None,
        transfers: Transfers | None = None,
    ) -> None:
        """Allocate the windows. Collective over comm.

        Args:
            comm: Communicator with one rank for each vertex of the topology.
            topology: Communication graph: a `Topology`, or a list, dict or networkx graph of each rank's out-peers.
            num_parameters: Length P of every vector that is sent.
            dtype: Type of the vectors: float32 or float64.
            form: Compression of the messages.
            num_exact: Number of values at the end of each vector that are never compressed, and may be left out.
            relay: Source and receiver of the messages' attachments. All ranks must give one, or none.
            transfers: Copier of a vector that is on a device.

        Raises:
            TypeError: Vectors of this type cannot be averaged.
            UserError: On every rank: the graph is not strongly connected; the arguments differ between ranks; a node
                has too little shared memory; the MPI library has no windows between nodes, or no unified ones.
        """
        with raise_on_all_ranks(comm):
            topology = topology if isinstance(topology, Topology) else Topology(comm.size, graph=topology)
        _check_equal_arguments(comm, topology, num_parameters, dtype, form, num_exact)
        super().__init__(topology, comm.rank, num_parameters, dtype, form=form, num_exact=num_exact)
        self._comm, self._relay, self._transfers = comm.Dup(), relay, transfers or Transfers()
        payload_bytes = max((reader.num_bytes for reader in self._readers), default=0)
        self._payload_at = _round_up(_header(comm.size).itemsize)
        attachments = relay.max_in_bytes if relay else [0] * len(self._in_peers)
        sizes = (self._payload_at + _round_up(payload_bytes + each) for each in attachments)
        bounds = list(accumulate(sizes, initial=_round_up(8 * self._num_words)))
        # Start and end of each out-edge's slot in the memory of its receiver.
        places = dict(zip(self._in_peers, pairwise(bounds), strict=True))
        targets = comm.alltoall([places.get(rank) for rank in range(comm.size)])
        self._targets = [slice(*targets[peer]) for peer in self._out_peers]
        num_bytes = bounds[-1]

        self._node = cast(MPI.Intracomm, comm.Split_type(MPI.COMM_TYPE_SHARED))
        self.num_ranks_on_node = self._node.size
        _check_shared_memory(comm, self._node, num_bytes)
        # Give each rank's part its own pages, near its processor.
        info = MPI.Info.Create({"alloc_shared_noncontig": "true"})
        self._shared = MPI.Win.Allocate_shared(num_bytes, 1, info=info, comm=self._node)
        info.Free()
        memories = {
            rank: np.asarray(self._shared.Shared_query(on_node)[0]).view(np.uint8)[:size]
            for on_node, (rank, size) in enumerate(self._node.allgather((comm.rank, num_bytes)))
        }
        own_memory = memories[comm.rank]
        own_memory[:] = 0
        self._words = {rank: memory[: 8 * self._num_words].view(np.int64) for rank, memory in memories.items()}
        self._map_words(self._words[comm.rank])
        self._in_slots = [self._make_slot(own_memory[start:end]) for start, end in pairwise(bounds)]
        # A message to another node must not change while its put is in flight, so it is written to a local slot first.
        self._out_slots = [
            self._make_slot(memories[peer][at] if peer in memories else np.zeros(at.stop - at.start, np.uint8))
            for peer, at in zip(self._out_peers, self._targets, strict=True)
        ]
        for memory in (own_memory, *(slot.memory for slot in self._out_slots)) if self._out_slots else ():
            self._transfers.register(memory)
        self._threads = NetworkThreads()
        self._ended, self._driver_returned = threading.Event(), threading.Event()
        self._driver: threading.Thread | None = None

        self.windows = [self._shared]
        """The MPI windows that hold the mailboxes."""
        if self._node.size < comm.size:
            try:
                self._remote = MPI.Win.Create(own_memory, 1, comm=self._comm)
            except MPI.Exception as error:
                self._free_windows()
                raise UserError(
                    f"this MPI library makes no windows between nodes ({error}); run `galampi doctor` for advice"
                ) from error
            self.windows.append(self._remote)
        else:
            self._remote = MPI.WIN_NULL
        if any(window.Get_attr(MPI.WIN_MODEL) != MPI.WIN_UNIFIED for window in self.windows):
            self._free_windows()
            raise UserError("this MPI library keeps two copies of window memory; a unified memory model is needed")
        name = self._remote.Get_name() if self._remote else ""
        self._is_ucx, self._puts_words = name.startswith("ucx window"), name.startswith(("ucx window", "rdma window"))
        self._calls = PolledCalls(_MAX_UCX_CALLS if self._is_ucx else None)
        # Testing a receive that never matches makes progress. Under UCX only every 100th Iprobe does.
        self._progress = self._comm.Irecv(bytearray(), comm.rank)
        # Hold shared locks until the windows are freed. No rank takes an exclusive lock, so none blocks.
        self._shared.Lock_all(MPI.MODE_NOCHECK)
        # Under `Lock_all`, Open MPI's flush of one peer would wait for all peers.
        for rank in range(comm.size) if self._remote else ():
            self._remote.Lock(rank, MPI.LOCK_SHARED, MPI.MODE_NOCHECK)
        self._sync()
        self._comm.Barrier()
        if self._remote != MPI.WIN_NULL and MPI.Query_thread() == MPI.THREAD_MULTIPLE:
            self._driver = threading.Thread(target=self._drive_network, name="galampi-network", daemon=True)
            self._driver.start()

    def _make_slot(self, memory: Bytes) -> _Slot:
        header = _header(self._comm.size)
        return _Slot(memory, memory[: header.itemsize].view(header), memory[self._payload_at :])

    def free(self) -> None:
        """Free the windows. Collective over comm; a second call does nothing."""
        if self._comm != MPI.COMM_NULL:
            # Until `finish` succeeds, a peer may wait for a message of this rank.
            while not self.finish():
                time.sleep(_NETWORK_PERIOD_S)
            self._threads.finish()
            while self._calls:
                self._drive()
                time.sleep(_NETWORK_PERIOD_S)
            self._comm.Barrier()
            self._ended.set()
            if self._driver is not None:
                self._driver_returned.wait()
                # Under UCX an ending thread closes its connections, and needs its peers for that, so `join` would hang.
                while os.path.exists(f"/proc/self/task/{self._driver.native_id}"):
                    self._progress.Test()
                    time.sleep(_NETWORK_PERIOD_S)
            # Under UCX, a blocking barrier would serve the window, and so those peers, only now and then.
            all_have_ended = self._comm.Ibarrier()
            while not all_have_ended.Test():
                time.sleep(_NETWORK_PERIOD_S)
            self._progress.Cancel()
            self._progress.Wait()
            self._transfers.close()
            self._map_words(np.empty(0, dtype=np.int64))
            self._words, self._in_slots, self._out_slots = {}, [], []
            self._shared.Unlock_all()
            for rank in range(self._comm.size) if self._remote else ():
                self._remote.Unlock(rank)
            self._free_windows()
            self._comm.Free()

    def _free_windows(self) -> None:
        self._transfers.close()
        for window in reversed(self.windows):
            window.Free()
        self._node.Free()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Free the windows, unless there is an exception: the other ranks would not join the collective call."""
        if error is None:
            self.free()

    def _drive_network(self) -> None:
        """Call MPI periodically, so that the puts of other ranks advance while this rank computes.

        Without hardware support a library advances a put only while both ranks are inside an MPI call. Over TCP a
        message arrives within one update with this thread, and after about twelve without it.
        """
        try:
            while not self._ended.wait(_NETWORK_PERIOD_S):
                self._in_mpi_since_s = time.monotonic()
                self._advance()
                self._in_mpi_since_s = math.inf
        except BaseException as error:
            self._threads.error = error  # The rank's next call raises it.
        finally:
            self._driver_returned.set()

    @property
    def is_cut_off(self) -> bool:
        """Whether MPI has held the thread that drives the network for `_CUT_OFF_S`."""
        return time.monotonic() - self._in_mpi_since_s > _CUT_OFF_S

    def _advance(self) -> None:
        self._progress.Test()
        self._calls.advance()

    def _sync(self) -> None:
        for window in [self._shared] if self._is_ucx else self.windows:
            window.Sync()

    def _drive(self) -> bool:
        """Raise the exception of a failed network thread. Without threads, advance the pending network calls."""
        if self._threads.error is not None:
            raise self._threads.error
        self._threads.add_threads_if_stuck()
        has_copied = self._transfers.advance()
        if self._driver is None and self._remote != MPI.WIN_NULL:
            self._advance()
        return has_copied and (self._driver is not None or not self._calls)

    def _send(self, edge: int, number: int, message: Message) -> None:
        slot, end = self._out_slots[edge], (size := message.payload.nbytes)
        self._transfers.write(message.payload, slot.payload[:size])
        if self._relay:
            end += len(attachment := self._relay.attach(edge))
            slot.payload[size:end] = attachment
        self.sent_bytes += end
        slot.header[0] = (number, size, end, *message[1:])
        self._transfers.after_copies(partial(self._deliver, edge, number, end))

    def _deliver(self, edge: int, number: int, end: int) -> None:
        """Bring a complete message of `end` bytes from its slot to the peer."""
        peer, slot = self._out_peers[edge], self._out_slots[edge]
        if peer in self._words:
            # The message must be complete before its flag is set.
            self._shared.Sync()
            self._write(peer, self._flags_at + self._at_receiver[edge], number)
        else:
            # A silent peer blocks no other key. With UCX, a flush must not find another call to its peer in flight.
            key = peer if self._is_ucx else ("message", edge)
            self._run(key, self._send_remote(edge, number, slot.memory[: self._payload_at + end]))

    def _read(self, edge: int) -> tuple[int, Message]:
        number, num_bytes, _, *fields = self._in_slots[edge].header[0].item()
        return number, Message(self._in_slots[edge].payload[:num_bytes], *fields)

    def acknowledge(self, edge: int) -> None:
        """Pass the attachment on an in-edge to the relay, and free the mailbox. One-sided; does not wait."""
        if self._relay:
            _, start, end, *_ = self._in_slots[edge].header[0].item()
            self._relay.receive(self._in_slots[edge].payload[start:end])
        super().acknowledge(edge)

    def _write(self, rank: int, at: int, word: int) -> None:
        if rank in self._words:
            # An aligned store of eight bytes is atomic.
            self._words[rank][at] = word
        else:
            self._run(rank, self._write_remote(rank, at, word))

    def _run(self, key: Hashable, call: Iterator[None]) -> None:
        """Start a network call: a generator that yields while it waits.

        It runs in a background thread. Without threads it advances once now, and once at each `_drive`.
        """
        if self._driver is not None and not self._is_ucx:
            self._threads.run(key, partial(_run_to_completion, call))
        else:
            self._calls.add(key, call)
        if self._driver is None:
            self._calls.advance()

    def _send_remote(self, edge: int, number: int, sent: Bytes) -> Iterator[None]:
        """Put a message into a mailbox on another node, and then set its flag."""
        peer = self._out_peers[edge]
        yield from self._put(peer, self._targets[edge].start, sent)
        yield from self._write_remote(peer, self._flags_at + self._at_receiver[edge], number)

    def _put(self, rank: int, at_bytes: int, sent: Bytes) -> Iterator[None]:
        """Put bytes into the memory of a rank on another node, and wait until they have arrived."""
        put, get = (self._remote.Put, self._remote.Get) if self._is_ucx else (self._remote.Rput, self._remote.Rget)
        starts, word = range(0, sent.size, _MAX_PUT_BYTES), np.full(1, -1, np.int64)
        calls = [put(sent[start : start + _MAX_PUT_BYTES], rank, at_bytes + start) for start in starts]
        # On an ordered network this get completes after the puts have arrived, so the flush returns at once. A
        # flush that waits would spin, and in some libraries keep all other threads out of MPI.
        calls.append(get(word, rank, 0))
        requests = [request for request in calls if request is not None]
        while not MPI.Request.Testall(requests) or word[0] < 0:  # No word of a rank is negative.
            yield
        self._remote.Flush(rank)

    def _write_remote(self, rank: int, at: int, word: int) -> Iterator[None]:
        """Write a word on another node, and wait until the old value has come back.

        By the standard this proves only that the word has left this library's queues, nothing about the target. Open
        MPI's atomic writes take turns, so one to a frozen rank would hold up all others; there a put replaces them.
        """
        words = np.array([word, 0], dtype=np.int64)
        if self._puts_words:  # Like a store, an aligned put of eight bytes arrives whole.
            yield from self._put(rank, 8 * at, words[:1].view(np.uint8))
            return
        request = self._remote.Rget_accumulate(words[:1], words[1:], rank, 8 * at, op=MPI.REPLACE)
        while not request.Test():
            yield


def _run_to_completion(call: Iterator[None]) -> None:
    """Run a network call to completion, sleeping between polls. A blocking MPI call would spin."""
    for _ in call:
        time.sleep(_NETWORK_PERIOD_S)


def _header(num_ranks: int) -> np.dtype[Any]:
    """Return the dtype of a header: the message's number, its attachment's start and end, and its other fields."""
    return np.dtype(f"i8, i8, i8, f8, i8, f8, ({num_ranks},)i8, f8, i8")


def _round_up(num_bytes: int) -> int:
    return -(-num_bytes // _CACHE_LINE_BYTES) * _CACHE_LINE_BYTES


def _check_equal_arguments(
    comm: MPI.Intracomm, topology: Topology, num_parameters: int, dtype: DTypeLike, form: Form, num_exact: int
) -> None:
    """Raise UserError on every rank unless all pass the same arguments. Collective over comm."""
    own = {"num_parameters": num_parameters, "dtype": np.dtype(dtype).name, "form": form, "num_exact": num_exact}
    first = comm.bcast(own)
    with raise_on_all_ranks(comm):
        for name, value in own.items():
            if value != first[name]:
                raise UserError(
                    f"{name}: {value} on rank {comm.rank}, and {first[name]} on rank 0; must be the same on all"
                )
        if topology.num_ranks != comm.size:
            raise UserError(f"the topology has {topology.num_ranks} ranks, but the communicator has {comm.size}")
    check_equal_graphs(comm, topology)


def check_equal_graphs(comm: MPI.Intracomm, topology: Topology) -> None:
    """Raise UserError on every rank unless all have the same graph. Collective over comm."""
    hashes = comm.allgather(hash(topology))
    if others := [rank for rank, each in enumerate(hashes) if each != hashes[0]]:
        raise UserError(
            f"the topology of rank {others[0]} differs from that of rank 0; must be the same on all, so give a random "
            "graph a fixed seed"
        )


def _check_shared_memory(comm: MPI.Intracomm, node: MPI.Comm, num_bytes: int) -> None:
    """Raise UserError on every rank if some node lacks shared memory for its windows. Collective over comm."""
    needed_bytes = node.allreduce(num_bytes)
    with raise_on_all_ranks(comm):
        if os.path.isdir(_SHARED_MEMORY):
            usage = os.statvfs(_SHARED_MEMORY)
            free_bytes = usage.f_bavail * usage.f_frsize
            if needed_bytes > free_bytes:
                raise UserError(
                    f"{_SHARED_MEMORY} on {MPI.Get_processor_name()} has {free_bytes / 2**20:.0f} MiB free; the "
                    f"mailboxes of the {node.size} ranks there need {needed_bytes / 2**20:.0f} MiB; enlarge it, or set "
                    "gossip.topology to 'ring'"
                )
