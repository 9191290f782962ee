"""Virtual time, the simulated network, and mailboxes in the memory of one process.

A message to another node has a latency, and does not arrive while its target is paused: some MPI libraries need the
target to move it. Writes to different words may be reordered, as MPI allows.
"""

import heapq
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from galampi.gossip.averaging import Floats, Message
from galampi.gossip.mailbox_protocol import MailboxRules
from galampi.gossip.topology import Topology
from galampi.simulation.settings import Machine, SimulatedGossipSettings

THREAD_DELAY_S = 0.5e-3
"""Half the polling period of a network thread."""
_NO_RANK = -1


class Events:
    """Event queue in virtual time. Calls with equal times run in the order they were scheduled.

    Attributes:
        now_s: Current virtual time.
        resumes_s: Time at which each paused rank resumes, [n + 1]; infinite for a rank that has ended.
    """

    def __init__(self, num_ranks: int) -> None:
        self.now_s = 0.0
        self.resumes_s = [0.0] * (num_ranks + 1)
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
                call(*arguments)
            elif resumes_s[rank] < math.inf:
                self.at(resumes_s[rank], call, *arguments, rank=rank)
            max_calls -= 1
        return bool(queue) and queue[0][0] <= until_s


def draw_blocks[Drawn](draw: Callable[[int], Iterable[Drawn]]) -> Iterator[Drawn]:
    """Yield random values forever. They are drawn in blocks, because numpy is slow for single values."""
    while True:
        yield from draw(1 << 12)


def draw_factors(random: np.random.Generator, spread: float, count: int) -> NDArray[np.float64]:
    """Return gamma-distributed factors of mean 1 and this standard deviation."""
    return random.standard_gamma(spread**-2, count) / spread**-2 if spread else np.ones(count)


class SimulatedNetwork:
    """The network between simulated ranks.

    Attributes:
        mailboxes: Mailboxes of all ranks, by rank.
        in_flight: Receiver and in-edge -> the message that is sent and not yet acknowledged.
    """

    def __init__(
        self, events: Events, exchange: SimulatedGossipSettings, machine: Machine, random: np.random.Generator
    ) -> None:
        self.events, self.exchange, self.machine = events, exchange, machine
        self.mailboxes: list[MemoryMailboxes] = []
        self.in_flight: dict[tuple[int, int], Message] = {}
        self.node_of = (np.arange(exchange.num_ranks) // machine.ranks_per_node).tolist()
        self._free_s = [0.0] * (self.node_of[-1] + 1)
        self._put_s = exchange.message_bytes / machine.node_bytes_per_s
        self._latencies_s = draw_blocks(
            lambda count: (machine.latency_s * draw_factors(random, machine.latency_spread, count)).tolist()
        )

    def put(self, rank: int, target: int, raise_flag: Callable[[], None]) -> None:
        """Move a message, and let its sender call `raise_flag` once it has arrived."""
        events, node = self.events, self.node_of[rank]
        if node == self.node_of[target]:
            raise_flag()
            return
        self._free_s[node] = max(events.now_s, self._free_s[node]) + self._put_s
        arrives_s = self._free_s[node] + next(self._latencies_s)
        events.at(arrives_s, lambda: events.at(events.now_s + THREAD_DELAY_S, raise_flag, rank=rank), rank=target)

    def write(self, rank: int, target: int, at: int, word: int) -> None:
        """Write a word into the memory of a rank. The value of a word only increases."""
        mailboxes = self.mailboxes[target]
        if self.node_of[rank] == self.node_of[target]:
            mailboxes.words[at] = word
        else:
            heapq.heappush(mailboxes.coming, (self.events.now_s + next(self._latencies_s), at, word))


class MemoryMailboxes(MailboxRules):
    """The mailboxes of one simulated rank. They append themselves to the network, so create them in rank order.

    Attributes:
        coming: Heap of writes from other nodes, as (arrival time, index, word). A poll applies the arrived writes.
        num_copied: Number of messages sent or averaged.
    """

    def __init__(self, network: SimulatedNetwork, topology: Topology, rank: int, z: Floats) -> None:
        super().__init__(topology, rank, z.size, z.dtype, form=network.exchange.form)
        self.words = np.zeros(self._num_words, np.int64)
        self._map_words(self.words)
        self.coming: list[tuple[float, int, int]] = []
        self.network, self.num_copied = network, 0
        network.mailboxes.append(self)

    def require(self, z: Floats) -> None:
        """Accept every vector, to save time: all are rows of one array."""

    def _sync(self) -> None:
        while self.coming and self.coming[0][0] <= self.network.events.now_s:
            _, at, word = heapq.heappop(self.coming)
            self.words[at] = max(self.words[at], word)

    def _drive(self) -> bool:
        return True

    def _send(self, edge: int, number: int, message: Message) -> None:
        peer, in_edge = self._out_peers[edge], self._at_receiver[edge]
        self.num_copied += 1
        copy = message._replace(payload=message.payload.copy(), progress=message.progress.copy())
        self.network.in_flight[peer, in_edge] = copy
        self.network.put(self.rank, peer, partial(self._write, peer, self._flags_at + in_edge, number))

    def _read(self, edge: int) -> tuple[int, Message]:
        return self._num_received[edge] + 1, self.network.in_flight[self.rank, edge]

    def acknowledge(self, edge: int) -> None:
        """Free the mailbox, count the copy, and remove the message from `in_flight`."""
        self.num_copied += 1
        del self.network.in_flight[self.rank, edge]
        super().acknowledge(edge)

    def _write(self, rank: int, at: int, word: int) -> None:
        self.network.write(self.rank, rank, at, word)
