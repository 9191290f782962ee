"""Mailbox protocol: rules for sending and acknowledging messages, for spreading a stop request, and for shutdown.

A mailbox belongs to one directed edge of the graph. It has one writer and one reader, and holds one message.
Subclasses of `MailboxRules` transport the messages: through MPI windows (`galampi.gossip.mpi_mailboxes`) or a simulated
network (`galampi.simulation.network`).

The sender writes a message, and then its number into the receiver's flag. The receiver averages the message, and then
writes that number into the sender's ack. The sender skips its messages until then, so neither side waits or needs a
lock.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Container, Iterable
from enum import IntEnum
from functools import partial

import numpy as np
from numpy.typing import DTypeLike

from galampi.errors import LostRankError
from galampi.gossip.averaging import Floats, Int64s, Message
from galampi.gossip.compression import EdgeCodec, Form
from galampi.gossip.topology import Topology, exponential_hops
from galampi.gossip.transfers import Transfers

_ONE_BEAT = 1 << 32


class Stage(IntEnum):
    """Stage of a rank's shutdown. It only increases."""

    TRAINING = 0
    SAVING = 1  # Has stopped training, and saves a checkpoint before it waits for any other rank.
    DRAINING = 2  # Has saved, and averages the messages that are in flight.
    SENT_ALL = 3  # Has stopped sending, and has written its message count to each out-peer.
    SAVED = 4  # Has received all messages and saved a checkpoint, and its results file is complete.
    SAVED_ALONE = 5  # Like SAVED, but without the messages in flight: it has stopped waiting for some rank.


class MailboxRules(ABC):
    """Protocol state of one rank: it reads its own mailboxes, and writes to one mailbox of each out-peer.

    Other ranks write int64 words into this rank's memory, with n ranks:

        stop        1 once some rank has asked the job to stop
        loss        1 once some rank has given up waiting for another
        stages[r]   `Stage` of rank r
        beats[r]    heartbeats of rank r times 2^32, plus the seconds that it may need for the next
        acks[e]     number of the last message that out-peer e has read
        flags[e]    number of the last message that has arrived from in-peer e
        totals[e]   0 while in-peer e may still send; then 1 + the number of messages it has sent

    Writes to different words may arrive in any order, so no rule relies on their order.

    Attributes:
        progress: Last known progress counter of every rank, such as its env steps, [n] int64. This rank sets its own
            entry, which must never decrease. The other entries arrive with messages, and the larger value wins.
        edited_at: Value of `Message.edited_at` in this rank's messages.
        at_sender: Number that each in-edge has at its sender.
        vector_bytes: Size of a vector that is not compressed.
        num_ranks_on_node: Number of ranks that share this rank's memory.
    """

    num_ranks_on_node, edited_at, _transfers = 1, 0, Transfers()

    def __init__(
        self,
        topology: Topology,
        rank: int,
        num_parameters: int,
        dtype: DTypeLike = np.float32,
        *,
        form: Form = "full",
        num_exact: int = 0,
    ) -> None:
        """Create the empty mailboxes of a rank; see `galampi.gossip.Mailboxes` for the arguments."""
        self._dtype = np.dtype(dtype)
        if self._dtype not in (np.float32, np.float64):
            raise TypeError(f"mailboxes hold float32 or float64; dtype is {self._dtype}")
        self.topology, self._is_compressed = topology, form != "full"
        self.progress: Int64s = np.zeros(topology.num_ranks, dtype=np.int64)
        self.rank = rank
        self._min_length, self._num_parameters = num_parameters - num_exact, num_parameters
        self.vector_bytes = num_parameters * self._dtype.itemsize
        self._out_peers = topology.out_peers(rank)
        self._in_peers = topology.in_peers(rank)
        self._at_receiver = [topology.in_edge(rank, peer) for peer in self._out_peers]
        self.at_sender = [topology.out_peers(peer).index(rank) for peer in self._in_peers]
        # A stop request always spreads along the exponential graph, which reaches all ranks in log2 n hops.
        self._stop_peers = [(rank + hop) % topology.num_ranks for hop in exponential_hops(topology.num_ranks)]
        self._has_announced_stop, self._num_own_beats = False, 0
        self._has_ended = self._is_closed = False
        self._num_sent, self._num_received = [0] * len(self._out_peers), [0] * len(self._in_peers)
        codec = partial(EdgeCodec, form, num_parameters, self._dtype, num_exact=num_exact)
        self._writers = [codec(seed=128 * rank + 2 * edge) for edge in range(len(self._out_peers))]
        self._readers = [codec() for _ in self._in_peers]
        # Messages read and not yet acknowledged: a compressed one can be decoded only once.
        self._decoded: dict[int, Message] = {}
        num_words = np.cumsum([2, *[topology.num_ranks] * 2, *[topology.max_degree] * 3]).tolist()
        self._stages_at, self._beats_at, self._acks_at, self._flags_at, self._totals_at, self._num_words = num_words

    def _map_words(self, words: Int64s) -> None:
        """Use `words`, [`_num_words`] zeros, as the memory that other ranks write to."""
        self._stop, self._stages, self._beats, self._acks, flags, totals = np.split(
            words, [self._stages_at, self._beats_at, self._acks_at, self._flags_at, self._totals_at]
        )
        self._flags, self._totals = flags[: len(self._in_peers)], totals[: len(self._in_peers)]

    def require(self, z: Floats) -> None:
        """Raise TypeError or ValueError unless these mailboxes can send `z` and average into it. Local."""
        if not self._transfers.is_on_host:
            return
        if not isinstance(z, np.ndarray) or z.dtype != self._dtype:
            found = str(z.dtype) if isinstance(z, np.ndarray) else type(z).__name__
            raise TypeError(f"the vector is {found}; these mailboxes hold {self._dtype} (their `dtype` argument)")
        if z.ndim != 1 or not self._min_length <= z.size <= self._num_parameters:
            raise ValueError(f"the vector's shape is {z.shape}; these mailboxes hold ({self._num_parameters},)")
        if not z.flags.c_contiguous or not z.flags.writeable:
            raise ValueError("the vector must be contiguous and writeable: it is averaged in place")

    def push(
        self, edge: int, z: Floats, weight: float, update: int, time_s: float, moved: float = 0.0
    ) -> Floats | None:
        """Send a message along an out-edge, unless the peer has not yet acknowledged the previous one.

        One-sided; does not wait. On one node the message has arrived on return. Between nodes the put begins here, from
        a copy of `z`, and the flag follows once the network has taken all of it.

        `edge` is the index of the out-peer, and `Message` describes the other values.

        Returns:
            The vector that the peer decodes, valid until the next call: `z` itself unless it is compressed.
            None if the message was not sent.
        """
        self.require(z)
        if self._has_ended:
            raise RuntimeError("these mailboxes were drained; create new ones to send more messages")
        self._sync()
        if self._acks[edge] != self._num_sent[edge]:
            return None
        self._num_sent[edge] += 1
        writer = self._writers[edge]
        payload = writer.write(self._transfers.read(z) if self._is_compressed else z)
        message = Message(payload, weight, update, time_s, self.progress, moved, self.edited_at)
        self._send(edge, self._num_sent[edge], message)
        return writer.decoded

    @property
    def is_cut_off(self) -> bool:
        """Whether nothing can leave this rank's node, because the library waits for a peer that does not answer."""
        return False

    def flush(self) -> bool:
        """Advance the pending transfers; return whether they will end without further calls. Does not wait."""
        return self._drive()

    def are_free(self, edges: Iterable[int]) -> bool:
        """Return whether `push` would send along all these out-edges. One-sided; does not wait."""
        self._drive()
        self._sync()
        return all(self._acks[edge] == self._num_sent[edge] for edge in edges)

    def are_decided(self, edges: Iterable[int]) -> bool:
        """Return whether each of these in-edges has a message, or will never have another. One-sided; does not wait."""
        self._drive()
        self._sync()
        return all(self._num_received[edge] + 1 in (self._flags[edge], self._totals[edge]) for edge in edges)

    def poll(self, only: Container[int] | None = None) -> dict[int, Message]:
        """Return the unacknowledged messages by in-edge: all, or those of `only` some edges.

        One-sided; does not wait. Payloads are views of the mailboxes, valid until acknowledged.
        """
        self._drive()
        self._sync()
        edges = [edge for edge, flag in enumerate(self._flags.tolist()) if flag != self._num_received[edge]]
        # Messages must be read after their flags.
        self._sync()
        return {edge: self._decode(edge) for edge in edges if only is None or edge in only}

    def acknowledge(self, edge: int) -> None:
        """Free an in-edge's mailbox for the next message. One-sided; does not wait."""
        self._decoded.pop(edge, None)
        self._num_received[edge] += 1
        self._transfers.after_copies(partial(self._free_mailbox, edge, self._num_received[edge]))

    def _free_mailbox(self, edge: int, number: int) -> None:
        # The sender may overwrite the message as soon as it sees the acknowledgement.
        self._sync()
        self._write(self._in_peers[edge], self._acks_at + self.at_sender[edge], number)

    def announce_stop(self) -> None:
        """Send a stop request to log2 n ranks, which forward it. One-sided; does not wait."""
        if not self._has_announced_stop:
            self._has_announced_stop = True
            for rank in (self.rank, *self._stop_peers):
                self._write(rank, 0, 1)

    @property
    def stop_announced(self) -> bool:
        """Whether some rank has announced a stop. Reading this forwards the request. One-sided; does not wait."""
        self._drive()
        self._sync()
        if self._stop[0]:
            self.announce_stop()
        return bool(self._stop[0])

    def poll_stop(self, *, wants_stop: bool) -> bool:
        """Announce a stop if `wants_stop`, and return whether any rank has asked to stop. One-sided; does not wait."""
        if not self.stop_announced and wants_stop:
            self.announce_stop()
        return wants_stop or bool(self._stop[0])

    def announce_loss(self) -> None:
        """Ask all ranks to stop, and to give up waiting for each other. One-sided; does not wait."""
        self.announce_stop()
        for rank in () if self.loss_announced else range(self.topology.num_ranks):
            self._write(rank, 1, 1)

    @property
    def loss_announced(self) -> bool:
        """Whether some rank has announced a loss. Reading this forwards a stop request. One-sided; does not wait."""
        _ = self.stop_announced
        return bool(self._stop[1])

    def beat(self, promised_s: float) -> None:
        """Tell all other ranks that this one is alive, and may need this long to say so again. One-sided."""
        self._num_own_beats += 1
        for rank in set(range(self.topology.num_ranks)) - {self.rank}:
            self._write(rank, self._beats_at + self.rank, self._num_own_beats * _ONE_BEAT + math.ceil(promised_s))

    @property
    def num_beats(self) -> Int64s:
        """Number of heartbeats of every other rank, [n]."""
        return self._beats // _ONE_BEAT

    @property
    def promised_s(self) -> float:
        """Longest time that another rank may need for its next heartbeat, of those that still train."""
        return float((self._beats % _ONE_BEAT)[self._stages == Stage.TRAINING].max(initial=0))

    def close(self) -> None:
        """Stop sending, and tell each out-peer the number of its messages. One-sided; does not wait."""
        if not self._is_closed:
            self._has_ended = self._is_closed = True
            for edge, peer in enumerate(self._out_peers):
                self._write(peer, self._totals_at + self._at_receiver[edge], 1 + self._num_sent[edge])

    def finish(self) -> bool:
        """Stop sending; return whether all ranks have stopped and all messages to this rank have arrived.

        Collective over the ranks, but does not wait: call it until it returns True, and poll once more after that.
        """
        self._has_ended = True
        if not self._drive():
            return False
        if self.stages[self.rank] < Stage.SENT_ALL:
            self.close()
            self.announce(Stage.SENT_ALL)
        return bool((self.stages >= Stage.SENT_ALL).all() and (self._totals == 1 + self._flags).all())

    def announce(self, stage: Stage) -> None:
        """Write this rank's stage to every rank. One-sided; does not wait."""
        for rank in range(self.topology.num_ranks):
            self._write(rank, self._stages_at + self.rank, stage)

    @property
    def stages(self) -> Int64s:
        """Last announced stage of every rank, [n]. One-sided; does not wait."""
        # A rank that is shutting down must still forward a stop: it may be the only path to other ranks.
        _ = self.stop_announced
        return self._stages.copy()

    def _decode(self, edge: int) -> Message:
        """Decode the message that has arrived on an in-edge; raise LostRankError if it is torn."""
        if edge in self._decoded:
            return self._decoded[edge]
        number = self._num_received[edge] + 1
        found, message = self._read(edge)
        if self._flags[edge] != number or found != number:
            raise LostRankError(
                f"message {number} of rank {self._in_peers[edge]} is torn: its flag says {self._flags[edge]} "
                f"and its header {found}"
            )
        np.maximum(self.progress, message.progress, out=self.progress)
        try:
            z = self._readers[edge].read(message.payload.view(np.uint8))
        except LostRankError as error:
            raise LostRankError(f"message {number} of rank {self._in_peers[edge]}: {error}") from None
        self._decoded[edge] = message = Message(z, *message[1:])
        return message

    @abstractmethod
    def _sync(self) -> None:
        """Act as a memory barrier: make the writes of other ranks visible, and complete this rank's earlier reads."""

    @abstractmethod
    def _drive(self) -> bool:
        """Advance this rank's pending transfers; return True if they need no further call."""

    @abstractmethod
    def _send(self, edge: int, number: int, message: Message) -> None:
        """Put a message into the peer's mailbox, and once it is complete, its number into the peer's flag.

        Does not wait. If the transfer outlasts the call, it must use a copy of the message.
        """

    @abstractmethod
    def _read(self, edge: int) -> tuple[int, Message]:
        """Return the number and the message in an in-edge's mailbox."""

    @abstractmethod
    def _write(self, rank: int, at: int, word: int) -> None:
        """Write an int64 word to index `at` of a rank's words. Does not wait."""
