"""Reproducible gossip, whatever the timing: round k averages exactly the messages of the in-peers' round k - 1.

Each rank reads its in-edges in a fixed order, and gets either the next message or the news that none will come. So the
ranks form a Kahn process network, whose results are the same at any speeds. A rank stops once an in-peer has stopped.

No wait is circular. Round k waits for sends of round k - 1, and its own send for a receive of round k or earlier.
"""

from galampi.gossip.averaging import Floats, Message
from galampi.gossip.gossip import Gossip


class RepeatableGossip(Gossip):
    """Gossip in step. The caller waits for `may_receive` before it receives, and for `may_send` before `after_step`.

    Attributes:
        has_stopped: Whether this rank sends no more. Further steps exchange nothing.
    """

    has_stopped = False
    _num_rounds_read = 0
    _due: tuple[dict[int, Message], list[int]] | None = None  # Messages to average, and the edges that should have one.

    def may_receive(self) -> bool:
        """Return whether the in-peers have sent the messages for this round, or stopped. One-sided; does not wait."""
        return not self._must_read or self._mailboxes.are_decided(self._unread_edges())

    def may_send(self) -> bool:
        """Return whether the out-peers have room for the messages of this step. One-sided; does not wait."""
        return self.has_stopped or self._mailboxes.are_free(self._out_edges(self._mailboxes.rank, self._turn))

    def stop(self) -> None:
        """Send no more, which stops the out-peers at their next step with this rank. One-sided; does not wait."""
        self.has_stopped = True
        self._mailboxes.close()

    def receive(self, z: Floats, time_s: float = 0.0) -> bool:
        """Take the messages of the last round, unless that is done; return whether any were averaged."""
        if not self._must_read:
            return False
        edges, due = self._unread_edges(), self._read_round()
        if len(due) < len(edges):
            self.stop()
        if not self.mixing.receives_first:
            # GALA averages after its send, which may need a peer's mailbox free; so every rank frees its own now.
            due = {edge: each._replace(payload=each.payload.copy()) for edge, each in due.items()}
        self._due = due, edges
        has_averaged = super().receive(z, time_s)
        self._acknowledge(due)
        return has_averaged

    def drain_once(self, z: Floats) -> bool:
        """Average the last messages in the order of their steps, and return whether `drain` is done."""
        finished = self._mailboxes.finish()
        while self._mailboxes.poll() and self._mailboxes.are_decided(self._unread_edges()):
            self._settle(z, waiting := self._read_round())
            self._acknowledge(waiting)
        return finished

    @property
    def _must_read(self) -> bool:
        return self._num_rounds_read < self._round and not self.has_stopped

    def _unread_edges(self) -> list[int]:
        """Return the in-edges along which their senders send in the first step whose messages are not read yet."""
        turn = self._num_rounds_read
        return [
            edge
            for edge, (peer, out_edge) in enumerate(zip(self._in_peers, self._mailboxes.at_sender, strict=True))
            if out_edge in self._out_edges(peer, turn) and not self._is_dropped(peer, out_edge, turn)
        ]

    def _read_round(self) -> dict[int, Message]:
        edges = self._unread_edges()
        self._num_rounds_read += 1
        return self._mailboxes.poll(edges)

    def _receive(self, z: Floats, time_s: float) -> bool:
        due, self._due = self._due, None
        return bool(due and self._average(z, *due, time_s))

    def _send(self, z: Floats, update: int, time_s: float) -> None:
        if not self.has_stopped:
            super()._send(z, update, time_s)
