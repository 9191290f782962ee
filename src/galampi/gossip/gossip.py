"""Asynchronous gossip: each update sends messages and averages the ones that have arrived, without waiting.

An update here is one *round*: a rank receives, and then sends. An optimizer step may come between the two. An update of
the training loop has one round for each optimizer step, and with `gossip.rounds` further ones between its env steps.

`Gossip` decides how many messages an update sends, and to which out-peers. Push-sum receives at any time before the
optimizer step, and sends after it. Algorithm 1 of the GALA paper sends after the step, and averages last.

A rank that sends k messages splits its push-sum weight into k + (1 + k d) / u parts, and gives one to each message.
On the built-in graphs and without a delay, that makes k + 1 parts. The two other terms keep all ranks' weights near 1,
because `StepScale` lengthens the steps of a rank that has little:

- u is `Topology.message_weight`. Without it, the centre of a star would gather half of all weight.
- d is the delay in updates. Without it, nearly all weight would be in delayed messages.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import numpy as np

from galampi.errors import UserError
from galampi.gossip.averaging import Floats, Int64s, Message, PushSum, UniformAverage
from galampi.gossip.edits import Edits
from galampi.gossip.mailbox_protocol import MailboxRules, Stage
from galampi.gossip.topology import Topology
from galampi.gossip.waiting import EndStep, EndTimeout
from galampi.runtime.memory import require_memory

_POLL_PERIOD_S = 1e-3
"""Time between two polls for messages at the end of the exchange."""


class Gossip:
    """One rank's part in asynchronous gossip.

    Attributes:
        mixing: Averaging rule.
        sent: Messages sent along each out-edge, int64.
        received: Messages averaged from each in-edge, int64.
        skipped: Messages skipped on each out-edge because of a full mailbox, the weight floor or a drop, int64.
        prepare_send: Called with an out-edge just before a message is sent along it. If it returns False, none is.
    """

    def __init__(
        self,
        mailboxes: MailboxRules,
        mixing: PushSum | UniformAverage,
        *,
        all_peers: bool = False,
        delay_updates: int = 0,
        send_period: int = 1,
        full_period: int = 1,
        num_rare: int = 0,
        drop_probability: float = 0.0,
        seed: int = 0,
        on_message: Callable[[Message], None] = lambda message: None,
    ) -> None:
        """Join the exchange.

        Args:
            mailboxes: Mailboxes of this rank.
            mixing: Averaging rule.
            all_peers: Send to every out-peer each update, instead of to one in rotation.
            delay_updates: Number of updates by which each arrived message is delayed, to imitate a slow network. It
                waits in a copy, so that its mailbox is free for the next one.
            send_period: Number of updates from one message to the next. With a delay, it says how many are under way.
            full_period: One in so many messages of each edge holds the whole vector. Only for `PushSum`.
            num_rare: Number of values at its end that the others leave out, at most the mailboxes' `num_exact`.
                Push-sum does not conserve the mean of these.
            drop_probability: Probability that a message is dropped. Its sender keeps its weight.
            seed: Seed of the drops, the same on all ranks.
            on_message: Called with each message that is averaged; its payload is valid only during the call.

        Raises:
            UserError: With this weight floor no message would ever be sent, or the delayed ones need too much memory.
        """
        if delay_updates < 0 or not 0 <= drop_probability < 1:
            found = f"delay_updates is {delay_updates} and drop_probability is {drop_probability}"
            raise UserError(f"{found}; must be at least 0, and the probability below 1")
        topology, rank = mailboxes.topology, mailboxes.rank
        self._out_peers, self._in_peers = topology.out_peers(rank), topology.in_peers(rank)
        if num_delayed := delay_updates / send_period:
            num_held = round(num_delayed * sum(1 if all_peers else 1 / len(topology[peer]) for peer in self._in_peers))
            needed_bytes = num_held * mailboxes.vector_bytes * mailboxes.num_ranks_on_node
            require_memory(needed_bytes, f"gossip.delay_updates holds back {num_held:,} messages on a rank")
        if isinstance(mixing, PushSum):
            check_weight_floor(topology, mixing.weight_floor, all_peers=all_peers)
        self.mixing = mixing
        self.sent, self.skipped = np.zeros((2, len(self._out_peers)), dtype=np.int64)
        self.received = np.zeros(len(self._in_peers), dtype=np.int64)
        self._mailboxes, self._full_period, self._num_rare = mailboxes, full_period, num_rare
        self._all_peers, self._in_edges = all_peers, partial(topology.in_edges, rank, all_peers=all_peers)
        self._delay_updates, self._drop_probability, self._seed = delay_updates, drop_probability, seed
        self._num_delayed, self._message_weight = num_delayed, topology.message_weight(rank, all_peers=all_peers)
        self._on_message, self._edits = on_message, Edits(len(self._in_peers))
        self.prepare_send: Callable[[int], bool] = lambda edge: True
        # Copies of delayed messages by in-edge, each group with the round in which it is averaged.
        self._delayed: deque[tuple[int, dict[int, Message]]] = deque()
        self._round = self._num_unsent = 0
        # In-edge, sender's update, weight, and age in s of each message averaged in this update, and in the one before.
        self._this_update: list[tuple[int, int, float, float]] = []
        self._last_update, self._last_weight = self._this_update, 1.0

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
        self._last_weight = self.mixing.weight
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

    def note_edit(self, length: float, step: int, update: int) -> None:
        """Keep older messages from undoing a change of `z` from outside; see `galampi.gossip.edits`. Local.

        The change has this Euclidean `length`, and comes in an optimizer `step` whose last message has `update`.
        """
        num_delayed = [sum(edge in messages for _, messages in self._delayed) for edge in range(len(self._in_peers))]
        self._edits.note(length, step, update, num_delayed)
        self._mailboxes.edited_at = self._edits.step

    @property
    def has_received(self) -> bool:
        """Whether the running update has averaged a message."""
        return bool(self._this_update)

    @property
    def delayed(self) -> list[Message]:
        """Messages that have arrived, and wait for the end of their delay."""
        return [message for _, messages in self._delayed for message in messages.values()]

    @property
    def averaged(self) -> list[tuple[int, int, float]]:
        """Messages averaged in the last update, each as (in-edge, sender's update, share in the average)."""
        total = self._last_weight if self.mixing.receives_first else 1 + len(self._last_update)
        return [(edge, update, (weight or 1.0) / total) for edge, update, weight, _ in self._last_update]

    def counts_by_hop(self) -> tuple[Int64s, Int64s, Int64s, Int64s]:
        """Return each h with an edge to rank + h or from rank - h, and `sent`, `received` and `skipped` of each h."""
        rank, num_ranks = self._mailboxes.rank, self._mailboxes.topology.num_ranks
        out_hops = [(peer - rank) % num_ranks for peer in self._out_peers]
        in_hops = [(rank - peer) % num_ranks for peer in self._in_peers]
        counts = np.zeros((3, num_ranks), np.int64)
        counts[0, out_hops], counts[1, in_hops], counts[2, out_hops] = self.sent, self.received, self.skipped
        hops = np.array(sorted({*out_hops, *in_hops}), np.int64)
        sent, received, skipped = counts[:, hops]
        return hops, sent, received, skipped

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
            return started, int(mailboxes.num_beats.sum())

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
            yield EndStep.GIVE_UP if timeout.should_end_job(mailboxes.rank, *polled) else EndStep.WAIT

    def drain_once(self, z: Floats) -> bool:
        """Stop sending, average the messages that have arrived, and return whether `drain` is done. Does not wait."""
        finished = self._mailboxes.finish()
        while self._delayed:
            self._settle(z, self._delayed.popleft()[1])
        self._settle(z, waiting := self._mailboxes.poll())
        self._acknowledge(waiting)
        return finished

    def _settle(self, z: Floats, waiting: dict[int, Message]) -> None:
        """Take the last messages. Push-sum averages them, so that no weight is lost. Outside a round, GALA does not."""
        self.mixing.receive(z, self._without_outdated(z, waiting), round_edges=())
        for edge in waiting:
            self.received[edge] += 1

    def _receive(self, z: Floats, time_s: float) -> bool:
        waiting, topology = self._mailboxes.poll(), self._mailboxes.topology
        # An edge of a changing graph may not come up again for long, so a late message must not wait for its turn.
        edges = list(waiting) if topology.changes else self._in_edges(self._turn)
        num_before = len(self._this_update)
        if not self._delay_updates:
            self._acknowledge(self._average(z, waiting, edges, time_s))
        elif chosen := self.mixing.choose(waiting, edges):
            copies = {edge: waiting[edge]._replace(payload=waiting[edge].payload.copy()) for edge in chosen}
            self._delayed.append((self._round + self._delay_updates, copies))
            self._acknowledge(chosen)
        while self._delayed and self._delayed[0][0] <= self._round:
            _, due = self._delayed.popleft()
            self._average(z, due, list(due), time_s)
        return len(self._this_update) > num_before

    def _average(self, z: Floats, waiting: dict[int, Message], edges: Sequence[int], time_s: float) -> list[int]:
        used = self.mixing.receive(z, self._without_outdated(z, waiting), edges)
        for edge in used:
            self._edits.count(edge, message := waiting[edge])
            self.received[edge] += 1
            self._on_message(message)
            self._this_update.append((edge, message.update, message.weight, time_s - message.time_s))
        return used

    def _without_outdated(self, z: Floats, waiting: dict[int, Message]) -> dict[int, Message]:
        """Return the messages, the outdated ones with a payload that leaves `z` as it is."""
        outdated = [edge for edge, message in waiting.items() if self._edits.is_outdated(edge, message)]
        return waiting | {
            edge: waiting[edge]._replace(payload=z[:0] if self.mixing.receives_first else z.copy()) for edge in outdated
        }

    def _send(self, z: Floats, update: int, time_s: float) -> None:
        edges = self._out_edges(self._mailboxes.rank, self._turn)
        share = self.mixing.share(len(edges), len(edges) + (1 + len(edges) * self._num_delayed) / self._message_weight)
        for edge in edges:
            # Each edge counts for itself, or the rotation could give all full messages to the same peers.
            sent = z[: len(z) - self._num_rare] if (self.sent[edge] + edge) % self._full_period else z
            read = None
            is_dropped = self._is_dropped(self._mailboxes.rank, edge, self._turn)
            if share is not None and not is_dropped and self.prepare_send(edge):
                read = self._mailboxes.push(edge, sent, share, update, time_s, self.mixing.moved)
            if share is None or read is None:
                self.skipped[edge] += 1
            else:
                self.mixing.give(share, sent, read)
                self.sent[edge] += 1

    @property
    def _turn(self) -> int:
        """Number of earlier updates that were to send."""
        return self._round - self._num_unsent

    def _out_edges(self, rank: int, turn: int) -> Sequence[int]:
        return self._mailboxes.topology.out_edges(rank, turn, all_peers=self._all_peers)

    def _is_dropped(self, sender: int, edge: int, turn: int) -> bool:
        """Return whether the message on an out-edge of some rank is dropped in a turn. All ranks get one answer."""
        probability = self._drop_probability
        return probability > 0 and np.random.default_rng([self._seed, sender, edge, turn]).random() < probability

    def _acknowledge(self, edges: Iterable[int]) -> None:
        for edge in edges:
            self._mailboxes.acknowledge(edge)


def check_weight_floor(topology: Topology, weight_floor: float, *, all_peers: bool) -> None:
    """Raise UserError if the floor is so high that all ranks could have too little weight to send.

    A rank that sends k messages needs at most k + 1 times the floor, and the ranks' mean weight is 1.
    """
    degrees = [len(topology.out_edges(rank, 0, all_peers=all_peers)) for rank in range(topology.num_ranks)]
    num_messages = sum(degrees) / len(degrees)
    if num_messages and 1 / (num_messages + 1) < weight_floor:
        raise UserError(
            f"gossip.weight_floor is {weight_floor:g}; must be at most 1/{num_messages + 1:g}, the weight that a rank "
            f"keeps after sending {num_messages:g} message{'s' * (num_messages > 1)}, or no rank would ever send"
            + ("; lower it, or set gossip.peers to 'rotate'" if num_messages > 1 else "")
        )
