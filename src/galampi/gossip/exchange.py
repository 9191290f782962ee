"""Asynchronous gossip: each update sends messages and averages those that have arrived, without waiting.

`Gossip` decides how many messages an update sends, and to which out-peers. Push-sum receives at any time before the
optimizer step, and sends after it. Algorithm 1 of the GALA paper sends after the step, and averages last.
"""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence

import numpy as np

from galampi.errors import UserError
from galampi.gossip.averaging import Floats, Int64s, Message, PushSum, UniformAverage
from galampi.gossip.end_timeout import EndStep, Patience
from galampi.gossip.mailbox_protocol import MailboxRules, Stage
from galampi.gossip.topology import Topology

_POLL_PERIOD_S = 1e-3
"""Time between two polls for messages at the end of the exchange."""


class Gossip:
    """One rank's part in asynchronous gossip.

    Attributes:
        mixing: Averaging rule.
        sent: Messages sent along each out-edge, [num_hops] int64.
        received: Messages averaged from each in-edge, [num_hops] int64.
        skipped: Messages not sent along each out-edge, as its mailbox was full or the weight at its floor, [num_hops].
    """

    def __init__(
        self,
        mailboxes: MailboxRules,
        mixing: PushSum | UniformAverage,
        *,
        all_peers: bool = False,
        delay_updates: int = 0,
        on_message: Callable[[Message], None] = lambda message: None,
    ) -> None:
        """Join the exchange.

        Args:
            mailboxes: The edges of this rank.
            mixing: Averaging rule.
            all_peers: Send to every out-peer each update, instead of to one in rotation.
            delay_updates: Updates for which a message waits here before it is averaged, as on a slow network.
            on_message: Called with each message that is averaged; its payload is valid only during the call.

        Raises:
            UserError: With this weight floor no message would ever be sent.
        """
        num_edges = len(mailboxes.topology.hops)
        if isinstance(mixing, PushSum):
            refuse_silence(mailboxes.topology, mixing.weight_floor, all_peers=all_peers)
        self.mixing = mixing
        self.sent, self.received, self.skipped = np.zeros((3, num_edges), dtype=np.int64)
        self._mailboxes = mailboxes
        self._all_peers = all_peers
        self._delay_updates = delay_updates
        self._on_message = on_message
        # In-edge -> round in which its delayed message was first seen.
        self._seen_in: dict[int, int] = {}
        self._round = 0
        # In-edge, sender's update, weight, and age in s of each message averaged in this update, and in the one before.
        self._this_update: list[tuple[int, int, float, float]] = []
        self._last_update = self._this_update

    def before_step(self, z: Floats, time_s: float = 0.0) -> float:
        """Do the part of an update before its optimizer step. One-sided; does not wait.

        Args:
            z: De-biased parameters, [P], changed.
            time_s: Job time.

        Returns:
            Factor on the optimizer step.

        Raises:
            TypeError: `z` is not a numpy array of the mailboxes' type.
            ValueError: `z` has the wrong length, is not contiguous, or is read-only.
        """
        self._mailboxes.require(z)
        self.receive(z, time_s)
        return self.mixing.scale_step()

    def receive(self, z: Floats, time_s: float = 0.0) -> bool:
        """Average the messages that have arrived, and return whether there were any. One-sided; does not wait.

        `before_step` does this once. Call it more often while `z` is in use, to keep it up to date. Algorithm 1
        averages in `after_step` only.
        """
        return self.mixing.receives_first and self._receive(z, time_s)

    def after_step(self, z: Floats, update: int = 0, time_s: float = 0.0) -> float:
        """Do the part of an update after its optimizer step. One-sided; does not wait.

        Args:
            z: De-biased parameters, [P], changed by Algorithm 1, and by push-sum where messages are rounded.
            update: Number of the update, sent with its messages.
            time_s: Job time, sent with its messages.

        Returns:
            Mean age of the messages averaged in this update, s; NaN if there was none.
        """
        self._send(z, update, time_s)
        if not self.mixing.receives_first:
            self._receive(z, time_s)
        # A skipped message advances the rotation too, so one full mailbox cannot starve the other peers.
        self._round += 1
        self._last_update, self._this_update = self._this_update, []
        return sum(age_s for *_, age_s in self._last_update) / len(self._last_update) if self._last_update else math.nan

    def step(self, z: Floats, update: int = 0, time_s: float = 0.0) -> float:
        """Average without an optimizer step: `before_step` and `after_step`.

        An optimizer step belongs between the two, scaled by the factor that the first returns: `z -= lr * scale *
        gradient`. Elsewhere it counts for less, by the weight that is in flight.
        """
        self.before_step(z, time_s)
        return self.after_step(z, update, time_s)

    @property
    def averaged(self) -> list[tuple[int, int, float]]:
        """In-edge, sender's update, and share in the average, of each message that the last update averaged."""
        total = self.mixing.step_weight if self.mixing.receives_first else 1 + len(self._last_update)
        return [(edge, update, (weight or 1.0) / total) for edge, update, weight, _ in self._last_update]

    def drain(self, z: Floats, gives_up: Callable[[], bool] = lambda: False) -> bool:
        """Stop sending and average all messages in flight, so that no weight is left in a mailbox.

        Collective over the mailboxes' comm. Ranks that no longer answer are waited for until `gives_up` returns True.
        Nothing can be sent along these mailboxes afterwards.

        Returns:
            Whether every rank has stopped sending and nothing is in flight. If not, ranks may be lost, and freeing
            the mailboxes would wait for them: end the program by `MPI.COMM_WORLD.Abort()`.
        """
        while not (finished := self.take_in(z)) and not gives_up():
            time.sleep(_POLL_PERIOD_S)
        return finished

    def end(
        self, z: Floats, silent_after_s: float, clock: Callable[[], tuple[float, float | None]], *, hears: bool = True
    ) -> Iterator[EndStep]:
        """Drain, have the rank save a checkpoint, and wait until all ranks have saved. Collective, as `drain`.

        Yield the rank's next action. When the iterator ends, all ranks have saved. `clock` returns the current
        time, and the time of a signal to stop or None; `Patience` describes the other arguments.
        """
        mailboxes = self._mailboxes
        mailboxes.announce(Stage.DRAINING)
        patience = Patience(clock()[0], silent_after_s, hears=hears)

        def poll() -> tuple[Int64s, float, float | None]:
            now_s, signalled_s = clock()
            if signalled_s is not None:
                # Without exchange, other ranks may still be training and may have missed the signal.
                mailboxes.announce_stop()
            return mailboxes.stages, now_s, signalled_s

        while not (is_exact := self.take_in(z)) and not patience.is_over_for_messages(*poll()):
            yield EndStep.WAIT
        yield EndStep.SAVE if is_exact else EndStep.SAVE_ALONE
        mailboxes.announce(Stage.SAVED if is_exact else Stage.SAVED_ALONE)
        while ((found := poll())[0] < Stage.SAVED).any():
            yield EndStep.GIVE_UP if patience.ends_job(mailboxes.rank, *found) else EndStep.WAIT

    def take_in(self, z: Floats) -> bool:
        """Stop sending, average the messages that have arrived, and return whether `drain` is done. Does not wait."""
        finished = self._mailboxes.finish()
        waiting = self._mailboxes.poll()
        self.mixing.settle(z, waiting)
        self._acknowledge(waiting)
        return finished

    def _receive(self, z: Floats, time_s: float) -> bool:
        waiting = self._mailboxes.poll()
        if self._delay_updates:
            for edge in waiting:
                self._seen_in.setdefault(edge, self._round)
            last_round = self._round - self._delay_updates
            waiting = {edge: message for edge, message in waiting.items() if self._seen_in[edge] <= last_round}
        used = self.mixing.receive(z, waiting, self._round_edges())
        for edge in used:
            message = waiting[edge]
            self._on_message(message)
            self._this_update.append((edge, message.update, message.weight, time_s - message.time_s))
        self._acknowledge(used)
        return bool(used)

    def _send(self, z: Floats, update: int, time_s: float) -> None:
        edges = self._round_edges()
        share = self.mixing.share(len(edges))
        for edge in edges:
            read = None if share is None else self._mailboxes.push(edge, z, share, update, time_s, self.mixing.moved)
            if share is None or read is None:
                self.skipped[edge] += 1
            else:
                self.mixing.give(share, z, read)
                self.sent[edge] += 1

    def _round_edges(self) -> Sequence[int]:
        """Return the edges of this update. An edge has the same index at both of its ends."""
        num_edges = len(self.sent)
        if self._all_peers or not num_edges:
            return range(num_edges)
        return (self._round % num_edges,)

    def _acknowledge(self, edges: Iterable[int]) -> None:
        for edge in edges:
            self._seen_in.pop(edge, None)
            self._mailboxes.acknowledge(edge)
            self.received[edge] += 1


def refuse_silence(topology: Topology, weight_floor: float, *, all_peers: bool) -> None:
    """Raise UserError if a rank of weight 1 would keep less than the floor, so that none would ever send."""
    num_messages = len(topology.hops) if all_peers else min(1, len(topology.hops))
    if num_messages and 1 / (num_messages + 1) < weight_floor:
        raise UserError(
            f"gossip.weight_floor is {weight_floor:g}; must be at most 1/{num_messages + 1}: with {num_messages} "
            f"message{'s' * (num_messages > 1)} an update a rank keeps that part of its weight, so none would ever send"
            + ("; lower it, or use peers 'rotate'" if num_messages > 1 else "")
        )
