"""Relay: brings rows of data from each rank to all others, as attachments of gossip messages. Uses no MPI."""

from itertools import pairwise

import numpy as np

from galampi.gossip.topology import Topology

_NUM_ROUNDS = 16
"""Rounds of its edge that an attachment has room for. A rank has at most 16 hops, and sends at least once a round."""
_MIN_ROWS = 256
"""Rows that each attachment has room for."""
_QUEUE_LENGTH = 2
"""Maximum length of a queue, in attachments."""


class Relay:
    """One rank's queues of rows. It hands out the rows of each other rank once, in order, and without gaps.

    A row travels along a tree: it reaches the rank at the distance d from its origin by the largest hop up to d. In
    the exponential graph, it reaches the distance 13 by the hops 1, 4 and 8. Rows that do not fit into a message wait
    for the next one, and a full queue drops its oldest rows. So behind a stalled rank, rows are late or lost.
    `take_overdue` names them, and the caller fetches them by another way.

    A round is the time between two calls of `publish`.

    Attributes:
        max_bytes: Maximum size of an attachment on each edge. Their sum grows in proportion to the number of ranks.
    """

    def __init__(self, topology: Topology, row_type: np.dtype[np.void], rows_per_round: int) -> None:
        """Create empty queues. Each rank publishes at most `rows_per_round` rows in a round."""
        self._hops = topology.hops
        self._type = np.dtype([("distance", np.int64), ("number", np.int64), ("row", row_type)])
        # An edge carries the rows whose distance from their origin is below its reach.
        self._reaches = [following - hop for hop, following in pairwise((*self._hops, topology.num_ranks))]
        lengths = (max(_MIN_ROWS, _NUM_ROUNDS * rows_per_round * reach) for reach in self._reaches)
        self.max_bytes = [length * self._type.itemsize for length in lengths]
        self._queues, self._arrived = [bytearray() for _ in self._hops], bytearray()
        self._early = np.zeros(0, self._type)  # Rows after a gap.
        # By distance: the number of the next row, and the rounds since one came that was not after a gap.
        self._next, self._silent_rounds = np.zeros((2, topology.num_ranks), np.int64)
        # On a way of H hops, a row may wait H rounds for each edge's turn.
        self._patience = max(_QUEUE_LENGTH, min(len(self._hops), _NUM_ROUNDS) ** 2 / _NUM_ROUNDS) * _NUM_ROUNDS

    @property
    def memory_bytes(self) -> int:
        """Memory of mailboxes, copies of sent messages, full queues, rows that have arrived, and rows after a gap."""
        return (4 + _QUEUE_LENGTH) * sum(self.max_bytes)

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
        self._early = rows[early][-sum(self.max_bytes) // self._type.itemsize :].copy()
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
        attachment = self._queues[edge][: self.max_bytes[edge]]
        del self._queues[edge][: self.max_bytes[edge]]
        return np.frombuffer(attachment, np.uint8)

    def receive(self, attachment: np.ndarray) -> None:
        """Keep the rows of an attachment for `take_arrived`, and queue those that must travel on."""
        self._arrived += attachment.tobytes()
        del self._arrived[: -sum(self.max_bytes)]
        self._forward(attachment.view(self._type))

    def _forward(self, rows: np.ndarray) -> None:
        for hop, reach, max_bytes, queue in zip(self._hops, self._reaches, self.max_bytes, self._queues, strict=True):
            chosen = rows[rows["distance"] < reach]
            chosen["distance"] += hop
            queue.extend(chosen.tobytes())
            del queue[: -_QUEUE_LENGTH * max_bytes]
