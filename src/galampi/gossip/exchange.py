"""Asynchronous gossip: each update sends messages and averages the ones that have arrived, without waiting.

An update here is one optimizer step, so an update of PPO consists of many.

`Gossip` decides how many messages an update sends, and to which out-peers. Push-sum receives at any time before the
optimizer step, and sends after it. Algorithm 1 of the GALA paper sends after the step, and averages last.
"""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence

import numpy as np

from galampi.errors import UserError
from galampi.gossip.averaging import Floats, Int64s, Message, PushSum, UniformAverage
from galampi.gossip.end_timeout import EndStep, EndTimeout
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
        skipped: Messages skipped on each out-edge because of a full mailbox or the weight floor, [num_hops] int64.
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
            mailboxes: Mailboxes of this rank.
            mixing: Averaging rule.
            all_peers: Send to every out-peer each update, instead of to one in rotation.
            delay_updates: Number of updates by which each arrived message is delayed, to imitate a slow network.
            on_message: Called with each message that is averaged; its payload is valid only during the call.

        Raises:
            UserError: With this weight floor no message would ever be sent.
        """
        num_edges = len(mailboxes.topology.hops)
        if isinstance(mixing, PushSum):
            check_weight_floor(mailboxes.topology, mixing.weight_floor, all_peers=all_peers)
        self.mixing = mixing
        self.sent, self.received, self.skipped = np.zeros((3, num_edges), dtype=np.int64)
        self._mailboxes = mailboxes
        self._all_peers = all_peers
        self._delay_updates = delay_updates
        self._on_message = on_message
        # In-edge -> round in which its delayed message was first seen.
        self._seen_in: dict[int, int] = {}
        self._round = self._num_unsent = 0
        # In-edge, sender's update, weight, and age in s of each message averaged in this update, and in the one before.
        self._this_update: list[tuple[int, int, float, float]] = []
        self._last_update = self._this_update

    def before_step(self, z: Floats, time_s: float = 0.0) -> float:
        """Do the part of an update before its optimizer step. One-sided; does not wait.

        Args:
            z: De-biased parameters, [P], changed in place.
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

        `before_step` calls this once. Call it more often while `z` is in use, to keep `z` up to date. It does nothing
        with `UniformAverage`, which averages in `after_step` only.
        """
        return self.mixing.receives_first and self._receive(z, time_s)

    def after_step(self, z: Floats, update: int = 0, time_s: float = 0.0, *, sends: bool = True) -> float:
        """Do the part of an update after its optimizer step. One-sided; does not wait.

        Args:
            z: De-biased parameters, [P]. `UniformAverage` changes them; `PushSum` only with compressed messages.
            update: Number of the update, sent with its messages.
            time_s: Job time, sent with its messages.
            sends: Whether to send. If not, the next update has this one's out-peers. Only for `PushSum`.

        Returns:
            Mean age of the messages averaged in this update, s; NaN if there was none.
        """
        if sends:
            self._send(z, update, time_s)
        self._num_unsent += not sends
        if not self.mixing.receives_first:
            self._receive(z, time_s)
        # A skipped message advances the rotation too, so one full mailbox cannot starve the other peers.
        self._round += 1
        self._last_update, self._this_update = self._this_update, []
        return sum(age_s for *_, age_s in self._last_update) / len(self._last_update) if self._last_update else math.nan

    def step(self, z: Floats, update: int = 0, time_s: float = 0.0) -> float:
        """Average without an optimizer step: `before_step` and `after_step`.

        To train, call the two yourself, and step between them with the factor that `before_step` returns:
        `z -= lr * scale * gradient`. A step elsewhere has less effect, because part of the weight is then in flight.
        """
        self.before_step(z, time_s)
        return self.after_step(z, update, time_s)

    @property
    def has_received(self) -> bool:
        """Whether the running update has averaged a message."""
        return bool(self._this_update)

    @property
    def averaged(self) -> list[tuple[int, int, float]]:
        """Messages averaged in the last update, each as (in-edge, sender's update, share in the average)."""
        total = self.mixing.step_weight if self.mixing.receives_first else 1 + len(self._last_update)
        return [(edge, update, (weight or 1.0) / total) for edge, update, weight, _ in self._last_update]

    def drain(self, z: Floats, gives_up: Callable[[], bool] = lambda: False) -> bool:
        """Stop sending and average all messages in flight, so that no weight is left in a mailbox.

        Collective over the mailboxes' comm. Waits for unresponsive ranks until `gives_up` returns True.
        Nothing can be sent along these mailboxes afterwards.

        Returns:
            Whether every rank has stopped sending and nothing is in flight. If not, ranks may be lost, and freeing
            the mailboxes would wait for them: end the program by `MPI.COMM_WORLD.Abort()`.
        """
        while not (finished := self.drain_once(z)) and not gives_up():
            time.sleep(_POLL_PERIOD_S)
        return finished

    def end(
        self,
        z: Floats,
        silent_after_s: float,
        clock: Callable[[], tuple[float, float | None]],
        *,
        shares_progress: bool = True,
    ) -> Iterator[EndStep]:
        """Drain, let the caller save a checkpoint, and wait until all ranks have saved. Collective, like `drain`.

        Args:
            z: De-biased parameters, [P], changed in place.
            silent_after_s: Time after which an unresponsive rank counts as silent.
            clock: Returns the current time, and the time of a stop signal or None.
            shares_progress: Whether ranks know each other's progress. If not, only a stop signal starts the timeout.

        Yields:
            The caller's next action. When the iterator ends, all ranks have saved.
        """
        mailboxes = self._mailboxes
        mailboxes.announce(Stage.DRAINING)

        def start_timeout() -> tuple[EndTimeout, int]:
            promised_s = mailboxes.promised_s if silent_after_s else 0.0
            started = EndTimeout(clock()[0], silent_after_s, shares_progress=shares_progress, promised_s=promised_s)
            return started, mailboxes.num_beats.sum()

        def poll() -> tuple[Int64s, float, float | None]:
            now_s, signalled_s = clock()
            if signalled_s is not None:
                # Without exchange, other ranks may still be training and may have missed the signal.
                mailboxes.announce_stop()
            return mailboxes.stages, now_s, signalled_s

        timeout, num_beats = start_timeout()
        while not (is_drained := self.drain_once(z)) and not timeout.has_expired_for_messages(*poll()):
            yield EndStep.WAIT
            if mailboxes.num_beats.sum() != num_beats:
                timeout, num_beats = start_timeout()
        yield EndStep.SAVE if is_drained else EndStep.SAVE_ALONE
        mailboxes.announce(Stage.SAVED if is_drained else Stage.SAVED_ALONE)
        while ((polled := poll())[0] < Stage.SAVED).any():
            timeout.update_checkpoint_timers(*polled)
            yield EndStep.GIVE_UP if timeout.should_end_job(mailboxes.rank, *polled) else EndStep.WAIT

    def drain_once(self, z: Floats) -> bool:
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
        self._acknowledge(used := self._average(z, waiting, self._round_edges(), time_s))
        return bool(used)

    def _average(self, z: Floats, waiting: dict[int, Message], edges: Sequence[int], time_s: float) -> list[int]:
        used = self.mixing.receive(z, waiting, edges)
        for edge in used:
            message = waiting[edge]
            self._on_message(message)
            self._this_update.append((edge, message.update, message.weight, time_s - message.time_s))
        return used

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

    def _round_edges(self, ago: int = 0) -> Sequence[int]:
        """Return the edges of this update or an earlier one. An edge has the same index at both of its ends."""
        num_edges = len(self.sent)
        if self._all_peers or not num_edges:
            return range(num_edges)
        return ((self._round - self._num_unsent - ago) % num_edges,)

    def _acknowledge(self, edges: Iterable[int]) -> None:
        for edge in edges:
            self._seen_in.pop(edge, None)
            self._mailboxes.acknowledge(edge)
            self.received[edge] += 1


def check_weight_floor(topology: Topology, weight_floor: float, *, all_peers: bool) -> None:
    """Raise UserError if the floor is so high that no rank could send a message at its initial weight of 1."""
    num_messages = len(topology.hops) if all_peers else min(1, len(topology.hops))
    if num_messages and 1 / (num_messages + 1) < weight_floor:
        raise UserError(
            f"gossip.weight_floor is {weight_floor:g}; must be at most 1/{num_messages + 1}, the weight that a rank "
            f"keeps after sending {num_messages} message{'s' * (num_messages > 1)}, or no rank would ever send"
            + ("; lower it, or set gossip.peers to 'rotate'" if num_messages > 1 else "")
        )
