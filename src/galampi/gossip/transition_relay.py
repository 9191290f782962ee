"""Relay: brings rows of data from each rank to all others, as attachments of gossip messages. Uses no MPI."""

import numpy as np

from galampi.gossip.topology import Topology

_NUM_ROUNDS = 16
"""Rounds of its edge that an attachment has room for. A rank with up to 16 out-peers serves each in this time."""
_MIN_ROWS = 256
"""Rows that each attachment has room for."""
_QUEUE_LENGTH = 2
"""Maximum length of a queue, in attachments."""


class Relay:
    """One rank's queues of rows. It hands out the rows of each other rank once, in order, and without gaps.

    The rows of an origin travel along the tree of `Topology.routes_to`. The distance of a rank from an origin is the
    difference of their numbers, modulo the number of ranks. Rows that do not fit into a message wait for the next one,
    and a full queue drops its oldest rows. So behind a stalled rank, rows are late or lost. `take_overdue` names them,
    and the caller fetches them by another way.

    A round is the time between two calls of `publish`.

    Attributes:
        max_in_bytes: Maximum size of an attachment on each in-edge. Their sum grows with the number of ranks.
        max_out_bytes: The same for each out-edge.
    """

    def __init__(self, topology: Topology, rank: int, row_type: np.dtype[np.void], rows_per_round: int) -> None:
        """Create the empty queues of a rank. Each rank publishes at most `rows_per_round` rows in a round."""
        self._type = np.dtype([("distance", np.int64), ("number", np.int64), ("row", row_type)])
        peers, origins = topology.out_peers(rank), (rank - np.arange(topology.num_ranks)) % topology.num_ranks
        self._hops = [peer - rank for peer in peers]
        # For each out-edge, by distance: whether it carries the rows of that origin.
        self._carries = [topology.routes_to(peer)[origins] == topology.in_edge(rank, peer) for peer in peers]

        def max_bytes(num_origins: int) -> int:
            return max(_MIN_ROWS, _NUM_ROUNDS * rows_per_round * int(num_origins)) * self._type.itemsize

        in_edges = topology.routes_to(rank)[origins[1:]]
        num_origins = np.bincount(in_edges, minlength=len(topology.in_peers(rank)))
        self.max_in_bytes = [max_bytes(num) for num in num_origins.tolist()]
        self.max_out_bytes = [max_bytes(carries.sum()) for carries in self._carries]
        self._queues, self._arrived = [bytearray() for _ in peers], bytearray()
        self._early = np.zeros(0, self._type)  # Rows after a gap.
        # By distance: the number of the next row, and the rounds since one came that was not after a gap.
        self._next, self._silent_rounds = np.zeros((2, topology.num_ranks), np.int64)
        # On a way of H hops, a row may wait H rounds for each edge's turn.
        self._patience = max(_QUEUE_LENGTH, min(topology.max_degree, _NUM_ROUNDS) ** 2 / _NUM_ROUNDS) * _NUM_ROUNDS

    @property
    def memory_bytes(self) -> int:
        """Memory of mailboxes, copies of sent messages, full queues, rows that have arrived, and rows after a gap."""
        return 3 * sum(self.max_in_bytes) + (1 + _QUEUE_LENGTH) * sum(self.max_out_bytes)

    def publish(self, rows: np.ndarray) -> None:
        """Queue rows [N] of this rank for all others. They are numbered from 0."""
        own = np.zeros(len(rows), self._type)
        own["row"], own["number"] = rows, self._next[0] + np.arange(len(rows))
        self._next[0] += len(rows)
        self._silent_rounds[1:] += 1
        self._forward(own)

    def take_arrived(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the new rows [N] that follow the earlier ones of their origins, and the distances [N] of these."""
        rows, self._arrived = np.frombuffer(self._early.tobytes() + self._arrived, self._type), bytearray()
        distances, following, is_next, is_early = rows["distance"].tolist(), self._next.tolist(), [], []
        for distance, number in zip(distances, rows["number"].tolist(), strict=True):
            is_next.append(number == following[distance])
            is_early.append(number > following[distance])
            following[distance] += is_next[-1]
        early, taken = np.array(is_early, np.bool_), rows[np.array(is_next, np.bool_)]
        self._next[:], self._silent_rounds[rows["distance"][~early]] = following, 0
        self._early = rows[early][-sum(self.max_in_bytes) // self._type.itemsize :].copy()
        return taken["row"], taken["distance"]

    def take_overdue(self) -> list[tuple[int, int]]:
        """Return the distance of each origin whose next row is overdue, and that row's number; then wait anew."""
        distances = np.flatnonzero(self._silent_rounds > self._patience)
        self._silent_rounds[distances] = 0
        return list(zip(distances.tolist(), self._next[distances].tolist(), strict=True))

    def skip_to(self, distance: int, number: int) -> None:
        """Note that the caller has fetched the rows of an origin that come before the one with this number."""
        self._next[distance] = number

    def attach(self, edge: int) -> np.ndarray:
        """Take the attachment of the next message on an out-edge from its queue, as uint8."""
        attachment = self._queues[edge][: self.max_out_bytes[edge]]
        del self._queues[edge][: self.max_out_bytes[edge]]
        return np.frombuffer(attachment, np.uint8)

    def receive(self, attachment: np.ndarray) -> None:
        """Keep the rows of an attachment for `take_arrived`, and queue those that must travel on."""
        self._arrived += attachment.tobytes()
        del self._arrived[: -sum(self.max_in_bytes)]
        self._forward(attachment.view(self._type))

    def _forward(self, rows: np.ndarray) -> None:
        for edge, queue in enumerate(self._queues):
            chosen = rows[self._carries[edge][rows["distance"]]]
            chosen["distance"] = (chosen["distance"] + self._hops[edge]) % len(self._next)
            queue.extend(chosen.tobytes())
            del queue[: -_QUEUE_LENGTH * self.max_out_bytes[edge]]
