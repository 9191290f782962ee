"""Virtual time, the simulated network, and mailboxes in the memory of one process.

A message to another node has a latency, may arrive in pieces out of order, and does not arrive while its target is
paused: some MPI libraries need the target to move it. Writes to different words may be reordered, as MPI allows.
"""

import heapq
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np

from galampi.errors import LostRankError
from galampi.gossip.averaging import Floats, Message
from galampi.gossip.mailbox_protocol import MailboxRules
from galampi.gossip.topology import Topology
from galampi.simulation.settings import Machine, SimulatedGossipSettings

Drawn = TypeVar("Drawn")

_THREAD_DELAY_S = 0.5e-3
"""Half the polling period of a network thread."""
_MAX_POLLS = 1000
"""Maximum number of mailbox polls in one event: a rank that busy-waits for another exceeds it."""
_NO_RANK = -1


class Events:
    """Event queue in virtual time. Calls with equal times run in the order they were scheduled.

    Attributes:
        now_s: Current virtual time.
        resumes_s: Time at which each paused rank resumes, [n + 1]; infinite for a rank that has ended.
        num_polls: Number of mailbox polls during the current call.
    """

    def __init__(self, num_ranks: int) -> None:
        self.now_s = 0.0
        self.resumes_s = [0.0] * (num_ranks + 1)
        self.num_polls = 0
        self._queue: list[tuple[float, int, int, Callable[..., object], tuple[Any, ...]]] = []
        self._order = itertools.count()

    def at(self, time_s: float, call: Callable[..., object], *arguments: Any, rank: int = _NO_RANK) -> None:
        """Schedule a call. It is deferred while `rank` is paused, and dropped if `rank` has ended."""
        heapq.heappush(self._queue, (time_s, next(self._order), rank, call, arguments))

    def run(self, until_s: float, max_calls: int = -1) -> bool:
        """Run at most `max_calls` calls that are due by `until_s`, and return whether more are due."""
        queue, resumes_s, pop = self._queue, self.resumes_s, heapq.heappop
        while max_calls and queue and queue[0][0] <= until_s:
            self.now_s, _, rank, call, arguments = pop(queue)
            if resumes_s[rank] <= self.now_s:
                self.num_polls = 0
                call(*arguments)
            elif resumes_s[rank] < math.inf:
                self.at(resumes_s[rank], call, *arguments, rank=rank)
            max_calls -= 1
        return bool(queue) and queue[0][0] <= until_s


def draw_blocks(draw: Callable[[int], Iterable[Drawn]]) -> Iterator[Drawn]:
    """Yield random values forever. They are drawn in blocks, because numpy is slow for single values."""
    while True:
        yield from draw(1 << 12)


def draw_factors(random: np.random.Generator, spread: float) -> Iterator[float]:
    """Yield gamma-distributed factors of mean 1 and this standard deviation."""
    if not spread:
        return itertools.repeat(1.0)
    shape = spread**-2
    return draw_blocks(lambda count: (random.standard_gamma(shape, count) / shape).tolist())


class SimulatedNetwork:
    """The network between simulated ranks.

    Attributes:
        mailboxes: Mailboxes of all ranks, by rank.
        in_flight: Receiver and in-edge -> the message that is sent and not yet acknowledged.
        slowest_write_s: Maximum latency so far of a word written to another node.
    """

    def __init__(
        self, events: Events, exchange: SimulatedGossipSettings, machine: Machine, random: np.random.Generator
    ) -> None:
        self.events = events
        self.mailboxes: list[MemoryMailboxes] = []
        self.in_flight: dict[tuple[int, int], Transfer] = {}
        self.slowest_write_s = 0.0
        self.machine = machine
        self.node_of = (np.arange(exchange.num_ranks) // machine.ranks_per_node).tolist()
        self._free_s = [0.0] * (self.node_of[-1] + 1)
        self._put_s = exchange.message_bytes / machine.node_bytes_per_s
        self._latency_factors = draw_factors(random, machine.latency_spread)

    def put(self, transfer: "Transfer", target: int) -> None:
        """Send a message to a rank on another node."""
        node = self.node_of[transfer.sender.rank]
        sent_s = self._free_s[node] = max(self.events.now_s, self._free_s[node]) + self._put_s
        for piece in range(transfer.num_left):
            self.events.at(sent_s + self._draw_latency_s(), self._arrive, transfer, piece, target, rank=target)

    def write(self, rank: int, target: int, at: int, word: int) -> None:
        """Write a word into the memory of a rank. The value of a word only increases."""
        mailboxes = self.mailboxes[target]
        if self.node_of[rank] == self.node_of[target]:
            mailboxes.words[at] = word
        else:
            latency_s = self._draw_latency_s()
            self.slowest_write_s = max(self.slowest_write_s, latency_s)
            heapq.heappush(mailboxes.coming, (self.events.now_s + latency_s, at, word))

    def _arrive(self, transfer: "Transfer", piece: int, target: int) -> None:
        self.mailboxes[target].slots[transfer.in_edge][piece] = transfer
        transfer.num_left -= 1
        if self.machine.has_threads and not transfer.num_left:
            sender, after_s = transfer.sender, self.events.now_s + _THREAD_DELAY_S
            self.events.at(after_s, sender.raise_flag, transfer.edge, transfer.number, rank=sender.rank)

    def _draw_latency_s(self) -> float:
        return self.machine.latency_s * next(self._latency_factors)


@dataclass(slots=True, eq=False)
class Transfer:
    """A message in flight."""

    sender: "MemoryMailboxes"
    edge: int  # Number of its edge at the sender.
    in_edge: int  # The same at the receiver.
    number: int  # Sequence number on its edge.
    message: Message
    read: Floats  # Vector that the receiver decodes, [P].
    num_left: int  # Pieces that have not arrived.


class MemoryMailboxes(MailboxRules):
    """The mailboxes of one simulated rank. They append themselves to the network, so create them in rank order.

    Attributes:
        coming: Heap of writes from other nodes, as (arrival time, index, word). A poll applies the arrived writes.
        slots: For each in-edge, the message that each piece of the mailbox comes from.
        num_copied: Number of messages sent or averaged.
        puts: Sent messages whose flag is not set yet. A rank without threads sets it at the first poll after arrival.
    """

    def __init__(
        self, network: SimulatedNetwork, topology: Topology, rank: int, z: Floats, exchange: SimulatedGossipSettings
    ) -> None:
        super().__init__(topology, rank, z.size, z.dtype, form=exchange.form)
        self.words = np.zeros(self._num_words, np.int64)
        self._map_words(self.words)
        self.coming: list[tuple[float, int, int]] = []
        self.puts: list[Transfer] = []
        self.network = network
        self.slots: list[list[Transfer | None]] = [[None] * network.machine.num_pieces for _ in self._in_peers]
        self.num_copied = 0
        network.mailboxes.append(self)

    def require(self, z: Floats) -> None:
        """Accept every vector, to save time: all are rows of one array."""

    def raise_flag(self, edge: int, number: int) -> None:
        """Set the out-peer's flag that marks a message as arrived."""
        self.network.write(self.rank, self._out_peers[edge], self._flags_at + self._at_receiver[edge], number)

    def _sync(self) -> None:
        events, coming = self.network.events, self.coming
        while coming and coming[0][0] <= events.now_s:
            _, at, word = heapq.heappop(coming)
            self.words[at] = max(self.words[at], word)
        events.num_polls += 1
        assert events.num_polls < _MAX_POLLS, f"rank {self.rank} waits: it keeps polling its mailboxes"

    def _drive(self) -> bool:
        for transfer in self.puts[:]:
            if not transfer.num_left:
                self.puts.remove(transfer)
                self.raise_flag(transfer.edge, transfer.number)
        return not self.puts

    def _send(self, edge: int, number: int, message: Message) -> None:
        network, peer, in_edge = self.network, self._out_peers[edge], self._at_receiver[edge]
        self.num_copied += 1
        sent, weight, update, time_s, progress, moved = message
        known, payload = self._writers[edge].decoded, sent.copy()
        read = payload if known is sent else known.copy()
        message = Message(payload, weight, update, time_s, progress.copy(), moved)
        transfer = Transfer(self, edge, in_edge, number, message, read, num_left=network.machine.num_pieces)
        network.in_flight[peer, in_edge] = transfer
        if network.node_of[self.rank] == network.node_of[peer]:
            network.mailboxes[peer].slots[in_edge] = [transfer] * transfer.num_left
            self.raise_flag(edge, number)
            return
        network.put(transfer, peer)
        if not network.machine.has_threads:
            self.puts.append(transfer)

    def _read(self, edge: int) -> tuple[int, Message]:
        transfer, *others = self.slots[edge]
        assert transfer is not None, "a flag announces a message, but the mailbox is empty"
        if others.count(transfer) < len(others):
            raise LostRankError(f"message {transfer.number} of rank {transfer.sender.rank} to {self.rank} is torn")
        return transfer.number, transfer.message

    def acknowledge(self, edge: int) -> None:
        """Free the mailbox, count the copy, and remove the message from `in_flight`."""
        self.num_copied += 1
        del self.network.in_flight[self.rank, edge]
        super().acknowledge(edge)

    def _write(self, rank: int, at: int, word: int) -> None:
        self.network.write(self.rank, rank, at, word)
