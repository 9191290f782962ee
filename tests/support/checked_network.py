"""A simulated network that strains the mailbox protocol, and mailboxes that notice where it breaks.

A message to another node may arrive in pieces out of order, and ranks may have no network threads.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from galampi.errors import LostRankError
from galampi.gossip.averaging import Floats, Message
from galampi.simulation.network import THREAD_DELAY_S, MemoryMailboxes, SimulatedNetwork
from galampi.simulation.settings import Machine

_MAX_POLLS = 1000
"""Maximum number of polls of a rank at one time: a rank that busy-waits for another exceeds it."""


@dataclass(frozen=True, kw_only=True)
class CheckedMachine(Machine):
    num_pieces: int = 1  # Pieces that a payload travels in between nodes, each with its own latency.
    has_threads: bool = True  # Whether ranks complete puts while they compute, or only when they poll.


@dataclass(eq=False)
class Transfer:
    """A message in flight."""

    sender: int
    in_edge: int  # Number of its edge at the receiver.
    number: int  # Sequence number on its edge.
    message: Message
    read: Floats  # Vector that the receiver decodes, [P].
    num_left: int  # Pieces that have not arrived.
    raise_flag: Callable[[], None]


class CheckedNetwork(SimulatedNetwork):
    """The network of a `CheckedMachine`.

    Attributes:
        in_flight: Receiver and in-edge -> the `Transfer` that is sent and not yet acknowledged.
        slowest_write_s: Maximum latency so far of a word written to another node.
    """

    slowest_write_s = 0.0

    def put_pieces(self, transfer: Transfer, target: int) -> None:
        """Send a message to a rank on another node."""
        node = self.node_of[transfer.sender]
        sent_s = self._free_s[node] = max(self.events.now_s, self._free_s[node]) + self._put_s
        for piece in range(transfer.num_left):
            self.events.at(sent_s + next(self._latencies_s), self._arrive, transfer, piece, target, rank=target)

    def write(self, rank: int, target: int, at: int, word: int) -> None:
        super().write(rank, target, at, word)
        if self.node_of[rank] != self.node_of[target]:
            last_s, *_ = max(self.mailboxes[target].coming)
            self.slowest_write_s = max(self.slowest_write_s, last_s - self.events.now_s)

    def _arrive(self, transfer: Transfer, piece: int, target: int) -> None:
        self.mailboxes[target].slots[transfer.in_edge][piece] = transfer
        transfer.num_left -= 1
        if self.machine.has_threads and not transfer.num_left:
            self.events.at(self.events.now_s + THREAD_DELAY_S, transfer.raise_flag, rank=transfer.sender)


class CheckedMailboxes(MemoryMailboxes):
    """Mailboxes on a `CheckedNetwork`.

    Attributes:
        slots: For each in-edge, the message that each piece of the mailbox comes from.
        puts: Sent messages whose flag is not set yet. A rank without threads sets it at the first poll after arrival.
    """

    def __init__(self, network: CheckedNetwork, topology, rank: int, z: Floats) -> None:
        super().__init__(network, topology, rank, z)
        self.slots: list[list[Transfer | None]] = [[None] * network.machine.num_pieces for _ in self._in_peers]
        self.puts: list[Transfer] = []
        self._polled_s, self._num_polls = 0.0, 0

    def raise_flag(self, edge: int, number: int) -> None:
        """Set the out-peer's flag that marks a message as arrived."""
        self._write(self._out_peers[edge], self._flags_at + self._at_receiver[edge], number)

    def _sync(self) -> None:
        super()._sync()
        now_s = self.network.events.now_s
        self._polled_s, self._num_polls = now_s, self._num_polls + 1 if now_s == self._polled_s else 1
        assert self._num_polls < _MAX_POLLS, f"rank {self.rank} waits: it keeps polling its mailboxes"

    def _drive(self) -> bool:
        for transfer in self.puts[:]:
            if not transfer.num_left:
                self.puts.remove(transfer)
                transfer.raise_flag()
        return not self.puts

    def _send(self, edge: int, number: int, message: Message) -> None:
        network, peer, in_edge = self.network, self._out_peers[edge], self._at_receiver[edge]
        self.num_copied += 1
        copy = message._replace(payload=message.payload.copy(), progress=message.progress.copy())
        read, raise_flag = self._writers[edge].decoded.copy(), partial(self.raise_flag, edge, number)
        transfer = Transfer(self.rank, in_edge, number, copy, read, network.machine.num_pieces, raise_flag)
        network.in_flight[peer, in_edge] = transfer
        if network.node_of[self.rank] == network.node_of[peer]:
            network.mailboxes[peer].slots[in_edge] = [transfer] * transfer.num_left
            raise_flag()
            return
        network.put_pieces(transfer, peer)
        if not network.machine.has_threads:
            self.puts.append(transfer)

    def _read(self, edge: int) -> tuple[int, Message]:
        transfer, *others = self.slots[edge]
        assert transfer is not None, "a flag announces a message, but the mailbox is empty"
        if others.count(transfer) < len(others):
            raise LostRankError(f"message {transfer.number} of rank {transfer.sender} to {self.rank} is torn")
        return transfer.number, transfer.message
