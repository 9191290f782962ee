"""A simulated job: its ranks, the faults, and the measured exchange."""

import math
from dataclasses import dataclass
from functools import partial
from itertools import chain

import numpy as np
from numpy.typing import NDArray

from galampi.errors import UserError
from galampi.gossip.averaging import Floats as Vector
from galampi.gossip.averaging import PushSum, UniformAverage
from galampi.gossip.gossip import Gossip
from galampi.gossip.topology import Topology, load_topology
from galampi.simulation.network import Events, MemoryMailboxes, SimulatedNetwork, draw_blocks, draw_factors
from galampi.simulation.settings import Machine, SimulatedGossipSettings

Floats = NDArray[np.float64]

_NUM_PARAMETERS = 8
_NUM_SNAPSHOTS = 40
WARM_UP = 0.3
"""Fraction of the simulated time before measuring."""


@dataclass(frozen=True, kw_only=True)
class Measured:
    """Results of a simulated job after its warm-up."""

    updates_per_s: float  # Updates per second, all ranks together.
    efficiency: float  # `updates_per_s` divided by the rate of ranks without exchange and pauses.
    effective_step: float = 1.0  # Distance that the ensemble moved, relative to its unscaled optimizer steps.
    age_updates: float = math.nan  # Mean age of the averaged messages, in mean updates; NaN if there were none.
    received: float = 0.0  # Messages averaged per update.
    skipped: float = 0.0  # Sends skipped per update.
    weight_spread: float = 0.0  # Standard deviation of the ranks' weights.
    weight_min: float = 1.0  # Minimum weight of any rank.
    weight_max: float = 1.0  # Maximum weight of any rank.
    distance: float = 0.0  # Root mean square distance of a rank to the mean of all, in optimizer steps.


class VirtualRank:
    """One simulated rank, which updates in the same order as a real one.

    Attributes:
        z: De-biased parameters, [P] float64.
        ages_s: Sum and count of the mean message ages of rounds that averaged a message; reset after the warm-up.
    """

    def __init__(self, job: SimulatedJob, rank: int) -> None:
        exchange = job.exchange
        self.rank, self.z = rank, job.z[rank]
        self.mailboxes = job.mailboxes_class(job.network, job.topology, rank, self.z)
        # The job has no budget, so no message needs to carry progress.
        self.mailboxes.progress = np.zeros(1, np.int64)
        self.gossip = Gossip(
            self.mailboxes,
            UniformAverage() if exchange.method == "gala" else PushSum(exchange.weight_floor),
            all_peers=exchange.all_peers,
            delay_updates=exchange.delay_updates * exchange.num_rounds,
            send_period=exchange.every,
            drop_probability=exchange.drop_probability,
        )
        self.num_updates, self.ages_s = 0, [0.0, 0.0]
        self._job, self._events, self._update_s = job, job.events, float(job.update_s[rank])
        self._copy_s = exchange.message_bytes / job.machine.memory_bytes_per_s

    def begin(self, time_s: float) -> None:
        """Begin a rollout at `time_s`. The rounds after an optimizer step cut it into equal parts."""
        num_parts = self._job.exchange.num_rounds if self.num_updates else 1
        self._part_s = self._update_s * next(self._job.update_factors) / num_parts
        self._begin_part(time_s, num_parts - 1)

    def take_round(self, num_left: int) -> None:
        """Take a round without an optimizer step, which `num_left` more follow."""
        self.mailboxes.num_copied = 0
        self.gossip.receive(self.z, self._events.now_s)
        self._begin_part(self._send(), num_left)

    def update(self) -> Vector:
        """End a rollout: average, step, send, and begin the next. Return the optimizer step, [P]."""
        self.num_updates += 1
        self.mailboxes.num_copied = 0
        change: Vector = self.gossip.before_step(self.z, self._events.now_s) * next(self._job.steps)
        self.z += change
        self.begin(self._send())
        return change

    def _begin_part(self, time_s: float, num_left: int) -> None:
        call = partial(self.take_round, num_left - 1) if num_left else self.update
        self._events.at(time_s + self._part_s, call, rank=self.rank)

    def _send(self) -> float:
        """End a round, and return the time at which its copies are done."""
        now_s, sends = self._events.now_s, self.num_updates % self._job.exchange.every == 0
        if not math.isnan(age_s := self.gossip.after_step(self.z, self.num_updates, now_s, sends=sends)):
            self.ages_s[0] += age_s
            self.ages_s[1] += 1
        return now_s + self.mailboxes.num_copied * self._copy_s


class SimulatedJob:
    """A job of simulated ranks.

    Attributes:
        update_s: Mean update time of each rank, [n].
        update_factors: Factors on the update times.
        steps: Optimizer steps, [P] each, whose root mean square norm is 1.
        z: Parameters of all ranks, [n, P].
    """

    rank_class, network_class, mailboxes_class = VirtualRank, SimulatedNetwork, MemoryMailboxes

    def __init__(
        self,
        exchange: SimulatedGossipSettings,
        machine: Machine,
        seed: int = 0,
        *,
        topology: Topology | None = None,
        update_s: Floats | None = None,
    ) -> None:
        """Create the ranks; `topology` and `update_s` replace those of `exchange` and `machine`."""
        num_ranks = exchange.num_ranks
        self.exchange, self.machine = exchange, machine
        self.topology = topology or load_topology(exchange.topology, num_ranks)
        self.random = np.random.default_rng([seed, num_ranks])
        network_random, factor_random, step_random = self.random.spawn(3)
        self.update_s = _draw_means_s(machine, num_ranks, self.random) if update_s is None else update_s
        self.events = Events(num_ranks)
        self.network = self.network_class(self.events, exchange, machine, network_random)
        self.update_factors = draw_blocks(lambda n: draw_factors(factor_random, machine.update_spread, n).tolist())
        scale = _NUM_PARAMETERS**-0.5
        self.steps = draw_blocks(lambda count: step_random.normal(scale=scale, size=(count, _NUM_PARAMETERS)))
        self.z = np.zeros((num_ranks, _NUM_PARAMETERS))
        self.ranks = [self.rank_class(self, rank) for rank in range(num_ranks)]

    def begin(self, total_s: float) -> None:
        """Start all ranks, and schedule the machine's faults up to `total_s`."""
        machine, random, num_ranks = self.machine, self.random, self.exchange.num_ranks
        late = random.choice(num_ranks, min(machine.num_late, num_ranks), replace=False)
        starts_s = np.zeros(num_ranks)
        starts_s[late] = random.uniform(0, total_s / 10, len(late))
        for rank in self.ranks:
            rank.begin(float(starts_s[rank.rank]))
        if machine.pauses:
            num_pauses = random.poisson(machine.pauses * num_ranks * total_s / (1000 * machine.update_s))
            times_s = random.uniform(0, total_s, num_pauses)
            for number, time_s in zip(random.integers(num_ranks, size=num_pauses), times_s, strict=True):
                self.events.at(float(time_s), self.pause, int(number), float(random.exponential(machine.pause_s)))
        for number in random.choice(num_ranks, min(machine.num_deaths, num_ranks), replace=False):
            self.events.at(float(random.uniform(0, total_s)), self.pause, int(number), math.inf)

    def pause(self, rank: int, length_s: float) -> None:
        """Suspend a rank for `length_s`; an infinite pause is its death."""
        resumes_s = self.events.resumes_s
        resumes_s[rank] = max(resumes_s[rank], self.events.now_s + length_s)

    def weights(self) -> Floats:
        """Return the push-sum weight of each rank, [n]."""
        return np.array([rank.gossip.mixing.weight for rank in self.ranks])


def _draw_means_s(machine: Machine, num_ranks: int, random: np.random.Generator) -> Floats:
    means_s = machine.update_s * draw_factors(random, machine.rank_spread, num_ranks)
    slow = np.linspace(0, num_ranks, min(machine.num_stragglers, num_ranks), endpoint=False).astype(int)
    means_s[slow] *= machine.slowdown
    return means_s


def measure(job: SimulatedJob, num_updates: int) -> Measured:
    """Simulate a job for `num_updates` times `machine.update_s`, and measure it after a warm-up."""
    machine = job.machine
    total_s = num_updates * machine.update_s
    job.begin(total_s)
    job.events.run(WARM_UP * total_s)
    before = _count(job)
    for rank in job.ranks:
        rank.ages_s = [0.0, 0.0]
    squares, weights = [], []
    for time_s in np.linspace(WARM_UP * total_s, total_s, _NUM_SNAPSHOTS + 1)[1:]:
        job.events.run(float(time_s))
        living = [rank.rank for rank in job.ranks if job.events.resumes_s[rank.rank] < math.inf]
        squares.append(float(job.z[living].var(axis=0).sum()))
        weights.append(job.weights()[living])
    made, received, skipped, moved = _count(job) - before
    if not made:
        raise UserError(f"no rank makes an update in the {total_s:.3g} s that are simulated; give more --updates")
    sum_s, num_ages = np.sum([rank.ages_s for rank in job.ranks], axis=0)
    updates_per_s = made / (total_s - WARM_UP * total_s)
    return Measured(
        updates_per_s=float(updates_per_s),
        efficiency=float(updates_per_s / (1 / job.update_s).sum()),
        effective_step=float(moved / made),
        age_updates=float(sum_s / num_ages / machine.update_s) if num_ages else math.nan,
        received=float(received / made),
        skipped=float(skipped / made),
        weight_spread=float(np.mean([each.std() for each in weights])),
        weight_min=float(min(each.min() for each in weights)),
        weight_max=float(max(each.max() for each in weights)),
        distance=float(np.sqrt(np.mean(squares))),
    )


def _count(job: SimulatedJob) -> Floats:
    """Return updates, messages averaged and sends skipped, and how far the ensemble has moved in optimizer steps."""
    gossips = [rank.gossip for rank in job.ranks]
    moved = sum(gossip.mixing.weight * gossip.mixing.moved for gossip in gossips)
    if job.exchange.method == "push-sum":
        messages = chain(job.network.in_flight.values(), *(gossip.delayed for gossip in gossips))
        moved += sum(message.weight * message.moved for message in messages)
    num_updates = sum(rank.num_updates for rank in job.ranks)
    return np.array(
        [num_updates, sum(each.received.sum() for each in gossips), sum(each.skipped.sum() for each in gossips), moved]
    )


def measure_allreduce(exchange: SimulatedGossipSettings, machine: Machine, num_updates: int, seed: int) -> Measured:
    """Measure a job whose ranks average gradients at every update, each waiting for the slowest.

    An allreduce among ranks of k nodes takes 2 (k - 1) / k of a message's bytes through the network and twice log2 k
    latencies: reduce-scatter and allgather. Within a node it costs copies in memory. The first rank that dies ends the
    job: the first of d deaths at random times comes after 1 / (d + 1) of the time on average.
    """
    num_ranks = exchange.num_ranks
    random = np.random.default_rng([seed, num_ranks])
    means_s = _draw_means_s(machine, num_ranks, random)
    num_nodes = -(-num_ranks // machine.ranks_per_node)
    allreduce_s = 0.0
    if num_ranks > 1:
        allreduce_s = 2 * exchange.message_bytes * (num_nodes - 1) / num_nodes / machine.node_bytes_per_s
        allreduce_s += 2 * machine.latency_s * math.ceil(math.log2(num_nodes))
        allreduce_s += 2 * exchange.message_bytes / machine.memory_bytes_per_s
    total_s = num_updates * allreduce_s
    for _ in range(num_updates):
        took_s = means_s * draw_factors(random, machine.update_spread, num_ranks)
        if machine.pauses:
            counts = random.poisson(machine.pauses * means_s / (1000 * machine.update_s))
            took_s += random.gamma(np.maximum(counts, 1e-12), machine.pause_s) * (counts > 0)
        total_s += float(took_s.max())
    rate = num_ranks * num_updates / total_s / (1 + machine.num_deaths)
    return Measured(updates_per_s=rate, efficiency=rate / float((1 / means_s).sum()))
