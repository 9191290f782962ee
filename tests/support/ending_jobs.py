"""Simulated jobs that end as real ones do: at their budget or after a signal, and without lost ranks."""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from galampi.gossip.mailbox_protocol import Stage
from galampi.gossip.topology import complete, edgeless, exponential, ring
from galampi.gossip.waiting import NUM_TIMED_UPDATES, EndStep, silent_after_s
from galampi.simulation.simulated_job import SimulatedJob, VirtualRank
from support.checked_network import CheckedMailboxes, CheckedNetwork
from support.mailboxes import funnel, random_graph, star

GRAPHS = {
    "exponential": exponential,
    "ring": ring,
    "complete": complete,
    "star": star,
    "random": random_graph,
    "funnel": funnel,
}


@dataclass(frozen=True, kw_only=True)
class Ending:
    """The budget of a job, and the timing of its shutdown."""

    budget: int  # Updates of all ranks after which the job ends.
    silent_after_s: float = 60.0  # `gossip.silent_after_s`.
    save_s: float = 0.1  # Time a rank takes to save a checkpoint.
    poll_s: float = 0.05  # Time between two polls of a waiting rank.


def shares_progress(method: str) -> bool:
    return method != "none"


class EndingRank(VirtualRank):
    """A simulated rank that shuts down in the same order as a real one.

    Attributes:
        signalled_s: Time of the first stop signal, or None.
        left_s: Time at which the rank stopped training; None while it trains.
        outcome: `whole`, `partial` or `died`; None before its end.
        saved_s: Time at which the rank announced that it has saved; infinite until then.
        ended_s: Time at which the rank ended; NaN until then.
    """

    def __init__(self, job: EndingJob, rank: int) -> None:
        super().__init__(job, rank)
        self.mailboxes.progress = np.zeros(job.exchange.num_ranks, np.int64)
        self.signalled_s = self.left_s = self.outcome = self._began_s = None
        self.ended_s, self.saved_s = math.nan, math.inf
        self._durations_s: deque[float] = deque(maxlen=NUM_TIMED_UPDATES)

    def begin(self, time_s: float) -> None:
        if self._began_s is None:
            self._began_s = time_s
        super().begin(time_s)

    def signal(self) -> None:
        """Deliver a stop signal, which interrupts the rollout. A paused rank handles it when it resumes."""
        if self.signalled_s is None and self.outcome is None:
            self.signalled_s = self._events.now_s
            self._call_in(0.0, self._leaves)

    def take_round(self, num_left: int) -> None:
        if self.left_s is None:
            super().take_round(num_left)

    def update(self) -> None:
        if self.left_s is None:
            self._durations_s.append(self._events.now_s - self._began_s)
            self._began_s = self._events.now_s
            self.mailboxes.progress[self.rank] = self.num_updates + 1
            self._job.on_update(self, super().update())
            self._leaves()

    def end(self, outcome: str) -> None:
        """Record the outcome, and drop all further events of this rank."""
        self.outcome, self.ended_s = outcome, self._events.now_s
        self._job.pause(self.rank, math.inf)

    def _call_in(self, after_s: float, call: Callable[[], object]) -> None:
        self._events.at(self._events.now_s + after_s, call, rank=self.rank)

    def _leaves(self) -> bool:
        """Whether this rank stops training; it then begins to save."""
        if self.left_s is not None:
            return True
        budget, exchange = self._job.ending.budget, self._job.exchange
        exchanges = exchange.method != "none"
        # Without exchange each rank has its own part of the budget.
        progress = self.mailboxes.progress.sum() if exchanges else self.num_updates * exchange.num_ranks
        is_done = bool(progress >= budget)
        wants_stop = self.signalled_s is not None or (is_done and exchanges)
        if not self.mailboxes.poll_stop(wants_stop=wants_stop) and not is_done:
            return False
        self.left_s = self._events.now_s
        self.mailboxes.announce(Stage.SAVING)
        self._call_in(self._job.ending.save_s, self._begin_drain)
        return True

    def _begin_drain(self) -> None:
        limit_s = silent_after_s(self._job.ending.silent_after_s, self._durations_s)
        self._end_steps = self.gossip.end(
            self.z,
            limit_s,
            lambda: (self._events.now_s, self.signalled_s),
            shares_progress=shares_progress(self._job.exchange.method),
        )
        self._continue_end()

    def _continue_end(self) -> None:
        step = next(self._end_steps, None)
        if math.isinf(self.saved_s) and self.mailboxes.stages[self.rank] >= Stage.SAVED:
            self.saved_s = self._events.now_s
        if step is None:
            self.end("whole")
        elif step is EndStep.GIVE_UP:
            for rank in self._job.ranks:
                if rank.outcome != "died":
                    rank.end("partial")
        else:
            self._call_in(
                self._job.ending.poll_s if step is EndStep.WAIT else self._job.ending.save_s, self._continue_end
            )


class EndingJob(SimulatedJob):
    """A job of such ranks. It calls `on_update` after every update, with the rank and its optimizer step."""

    rank_class, network_class, mailboxes_class = EndingRank, CheckedNetwork, CheckedMailboxes

    def __init__(self, exchange, machine, seed, *, ending: Ending, update_s, on_update) -> None:
        self.ending, self.on_update = ending, on_update
        topology = (
            edgeless(exchange.num_ranks) if exchange.method == "none" else GRAPHS[exchange.topology](exchange.num_ranks)
        )
        super().__init__(exchange, machine, seed, topology=topology, update_s=update_s)

    def kill(self, rank: int) -> None:
        """Kill a rank, unless it has saved: after that it only has to exit."""
        if self.ranks[rank].outcome is None and math.isinf(self.ranks[rank].saved_s):
            self.ranks[rank].end("died")

    def total_weight(self) -> float:
        """Return the weight of all ranks and messages."""
        return float(self.weights().sum()) + sum(weight for weight, _ in self._messages())

    def total_mass(self) -> np.ndarray:
        """Return the sum of w z over ranks and messages, [P]."""
        return self.weights() @ self.z + sum(weight * z for weight, z in self._messages())

    def _messages(self) -> list[tuple[float, np.ndarray]]:
        delayed = [(message.weight, message.payload) for rank in self.ranks for message in rank.gossip.delayed]
        return [(transfer.message.weight, transfer.read) for transfer in self.network.in_flight.values()] + delayed
