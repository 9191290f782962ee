"""Random jobs with pauses, deaths and signals, and the invariants that hold for each.

The weights of ranks and messages sum to the number of ranks; the mass w z changes by optimizer steps alone; no message
is torn; no rank waits for another while it trains; every living rank ends, and ends whole unless another one is lost.

To check the jobs of many seeds: PYTHONPATH=tests python -m support.random_jobs COUNT [FIRST]
"""

import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass

import numpy as np

from galampi.errors import LostRankError
from galampi.gossip.averaging import Floats, PushSum
from galampi.gossip.mailbox_protocol import Stage
from galampi.gossip.waiting import SIGNAL_TIMEOUT_S
from galampi.simulation.settings import Method, SimulatedGossipSettings
from support.checked_network import CheckedMachine
from support.ending_jobs import GRAPHS, Ending, EndingJob, EndingRank

_EVENTS_BETWEEN_SUMS = 100
_ROUNDING = 1e-10


class BrokenInvariantError(Exception):
    """An invariant does not hold."""


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A random job, and its faults."""

    seed: int
    exchange: SimulatedGossipSettings
    machine: CheckedMachine
    ending: Ending
    update_s: tuple[float, ...]  # Mean update time of each rank, [n].
    starts_s: tuple[float, ...]  # Start time of each rank, [n].
    pauses: tuple[tuple[float, int, float], ...]  # Time, rank and duration of each pause.
    deaths: tuple[tuple[float, int], ...]  # Times and ranks.
    signals: tuple[tuple[float, int], ...]  # Times and ranks.


def draw(seed: int) -> Scenario:
    """Draw a job of up to 24 ranks and a few hundred updates."""
    random = np.random.default_rng(seed)
    num_ranks = int(random.integers(1, 25))
    methods: list[Method] = ["push-sum", "push-sum", "push-sum", "push-sum", "gala", "none"]
    method = methods[random.integers(len(methods))]
    topology = list(GRAPHS)[random.integers(len(GRAPHS))]
    all_peers = bool(random.random() < 0.3)
    num_peers = GRAPHS[topology](num_ranks).max_degree if all_peers else 1
    exchange = SimulatedGossipSettings(
        num_ranks=num_ranks,
        method=method,
        topology=topology,
        all_peers=all_peers,
        weight_floor=float(random.choice([0.0, 0.5, 1.0]) / (num_peers + 1) / random.integers(1, 9)),
        form="full" if method != "push-sum" else ("full", "bfloat16", "int8")[seed % 3],
        num_rounds=(1, 1, 1, 1, 2, 2, 5)[seed % 7] if method == "push-sum" else 1,
        delay_updates=(0, 0, 0, 3)[seed % 4],
        drop_probability=(0.0, 0.0, 0.0, 0.0, 0.3)[seed % 5],
        message_bytes=1.0,
    )
    update_s = 0.05 * random.lognormal(sigma=random.choice([0.0, 0.3, 1.0]), size=num_ranks)
    num_updates = int(random.integers(5, 400 // num_ranks + 10))
    total_s = float(num_updates * update_s.mean())
    machine = CheckedMachine(
        update_spread=float(random.choice([0.0, 0.1, 0.7])),
        ranks_per_node=int(random.choice([1, 2, 4, 32])),
        latency_s=float(10 ** random.uniform(-6, 0)) * 0.05,
        latency_spread=float(random.choice([0.0, 0.5, 2.0])),
        # Sending a message takes from almost no time to several updates.
        node_bytes_per_s=float(10 ** random.uniform(0, 5)) * 4,
        memory_bytes_per_s=1e4,
        num_pieces=int(random.choice([1, 2, 4])),
        has_threads=bool(random.random() < 0.7),
    )

    def draw_times(max_count: int) -> list[tuple[float, int]]:
        count = int(random.integers(0, max_count + 1)) if random.random() < 0.5 else 0
        return [(float(random.uniform(0, 1.2 * total_s)), int(random.integers(num_ranks))) for _ in range(count)]

    # Rank 0 never dies, so a rank is left to end the job.
    deaths = tuple(each for each in draw_times(2) if each[1]) if random.random() < 0.5 else ()
    return Scenario(
        seed=seed,
        exchange=exchange,
        machine=machine,
        ending=Ending(
            budget=num_updates * num_ranks,
            silent_after_s=float(random.choice([1.0, 10.0, 60.0])),
            save_s=float(random.uniform(0, 1)),
        ),
        update_s=tuple(update_s.tolist()),
        starts_s=tuple(np.where(random.random(num_ranks) < 0.1, random.uniform(0, total_s / 3, num_ranks), 0).tolist()),
        pauses=tuple((*each, float(random.exponential(random.choice([0.1, 3.0, 30.0])))) for each in draw_times(4)),
        deaths=deaths,
        signals=tuple(draw_times(3)),
    )


def check(scenario: Scenario) -> EndingJob:
    """Simulate a job to its end; raise BrokenInvariantError if an invariant does not hold on the way."""
    checked = _CheckedJob(scenario)
    try:
        checked.run()
    except (LostRankError, AssertionError, KeyError) as error:
        raise BrokenInvariantError(
            f"at {checked.job.events.now_s:.6f} s: {str(error) or type(error).__name__}"
        ) from error
    return checked.job


class _CheckedJob:
    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.job = EndingJob(
            scenario.exchange,
            scenario.machine,
            scenario.seed,
            ending=scenario.ending,
            update_s=np.array(scenario.update_s),
            on_update=self._check_update,
        )
        self.job.z[:] = np.random.default_rng([scenario.seed, 2]).normal(size=self.job.z.shape)
        self.mass = self.job.total_mass()
        self.known = [rank.mailboxes.progress.copy() for rank in self.job.ranks]
        self.updated_s = [0.0] * scenario.exchange.num_ranks
        self.longest_update_s = 0.0

    def run(self) -> None:
        scenario, job, events = self.scenario, self.job, self.job.events
        for rank, start_s in zip(job.ranks, scenario.starts_s, strict=True):
            rank.begin(start_s)
        for time_s, number, length_s in scenario.pauses:
            events.at(time_s, job.pause, number, length_s)
        for time_s, number in scenario.deaths:
            events.at(time_s, job.kill, number)
        for time_s, number in scenario.signals:
            events.at(time_s, job.ranks[number].signal)
        while events.run(self._deadline_s(), _EVENTS_BETWEEN_SUMS):
            self._check_sums()
        self._check_ends()

    def _deadline_s(self) -> float:
        """Return a time by which every rank must have ended, despite all faults."""
        scenario, budget = self.scenario, self.scenario.ending.budget
        slowest_s = max(scenario.update_s) * (1 + scenario.machine.update_spread)
        copy_s = scenario.exchange.message_bytes / scenario.machine.memory_bytes_per_s
        slowest_s += 2 * scenario.exchange.num_ranks * copy_s
        # Three times as long as the slowest rank would need for the whole budget.
        training_s = max(scenario.starts_s) + 3 * (budget + 10) * slowest_s
        stopped_s = sum(length_s for *_, length_s in scenario.pauses)
        silent_after_s = max(scenario.ending.silent_after_s, SIGNAL_TIMEOUT_S, 2 * (slowest_s + stopped_s))
        ending_s = 8 * silent_after_s + 20 * scenario.ending.save_s
        return training_s + stopped_s + ending_s

    def _check_update(self, rank: EndingRank, change: Floats) -> None:
        number, mixing, mailboxes = rank.rank, rank.gossip.mixing, rank.mailboxes
        self.mass += mixing.step_weight * change
        self.longest_update_s = max(self.longest_update_s, self.job.events.now_s - self.updated_s[number])
        self.updated_s[number] = self.job.events.now_s
        if isinstance(mixing, PushSum):
            assert mixing.weight >= min(1, mixing.weight_floor) - _ROUNDING, f"rank {number} has weight {mixing.weight}"
        truth = np.array([each.num_updates for each in self.job.ranks])
        assert (mailboxes.progress >= self.known[number]).all(), f"a progress counter of rank {number} has decreased"
        assert (mailboxes.progress <= truth).all(), f"a progress counter of rank {number} is too high"
        self.known[number] = mailboxes.progress.copy()

    def _check_sums(self) -> None:
        if self.scenario.exchange.method == "gala":
            return
        job, num_ranks = self.job, self.scenario.exchange.num_ranks
        weight = job.total_weight()
        assert abs(weight - num_ranks) < num_ranks * _ROUNDING, f"weights sum to {weight} of {num_ranks}"
        mass = job.total_mass()
        max_error = num_ranks * (1 + float(np.abs(job.z).max())) * _ROUNDING
        assert np.abs(mass - self.mass).max() < max_error, f"the mass is {mass}, must be {self.mass}"

    def _check_ends(self) -> None:
        scenario, ranks = self.scenario, self.job.ranks
        open_ends = [rank.rank for rank in ranks if rank.outcome is None]
        if scenario.exchange.method == "none":
            # Without exchange a rank cannot detect another's death, and waits until a signal arrives. A rank that is
            # only slow must not be abandoned.
            ends = {rank.outcome for rank in ranks}
            if not any(rank.signalled_s is not None and rank.outcome != "died" for rank in ranks):
                if "died" in ends:
                    return
                assert ends == {"whole"}, f"ranks that exchange nothing have ended {ends}"
        assert not open_ends, f"ranks {open_ends} have not ended by {self.job.events.now_s:.3f} s"
        outcomes = {rank.outcome for rank in ranks} - {"died"}
        assert len(outcomes) <= 1, f"ranks have different outcomes: {[r.outcome for r in ranks]}"
        left_s = [rank.left_s for rank in ranks if rank.left_s is not None]
        if not scenario.deaths and not scenario.pauses:
            # A stop spreads through log2 n relays, each of which polls at the end of its update.
            relays = 1 + (scenario.exchange.num_ranks - 1).bit_length()
            within_s = relays * (self.longest_update_s + self.job.network.slowest_write_s)
            assert scenario.exchange.method == "none" or max(left_s) - min(left_s) <= within_s, (
                f"ranks stopped training {max(left_s) - min(left_s):.3f} s apart; must be at most {within_s:.3f} s"
            )
        if outcomes == {"partial"}:
            waited_s = max(rank.ended_s - rank.left_s for rank in ranks if rank.left_s is not None)
            assert waited_s > SIGNAL_TIMEOUT_S, f"the job ended without some ranks after only {waited_s:.3f} s"
            latest_s = max(rank.saved_s for rank in ranks) + self.job.network.slowest_write_s
            assert latest_s >= max(rank.ended_s for rank in ranks), "the job ended as partial, but all ranks had saved"
            return
        assert all(rank.mailboxes.stages.min() >= Stage.SAVED for rank in ranks if rank.outcome == "whole"), (
            "the job ended as complete before all ranks had saved"
        )
        if all((rank.mailboxes.stages == Stage.SAVED).all() for rank in ranks if rank.outcome == "whole"):
            in_flight = [transfer.number for transfer in self.job.network.in_flight.values()]
            assert not in_flight, f"{len(in_flight)} messages are in flight after a complete end"
        if not any(rank.signalled_s is not None for rank in ranks):
            made, budget = sum(rank.num_updates for rank in ranks), scenario.ending.budget
            assert made >= budget, f"the job ended after {made} of {budget} updates"


def find_violation(seed: int) -> str | None:
    """Check the random job of a seed, and return the broken invariant, or None."""
    try:
        check(draw(seed))
    except BrokenInvariantError as error:
        return f"seed {seed}: {error}"
    return None


if __name__ == "__main__":
    count, first, *_ = *map(int, sys.argv[1:]), 0
    with ProcessPoolExecutor() as pool:
        failures = list(filter(None, pool.map(find_violation, range(first, first + count), chunksize=8)))
    print(*failures, f"{count - len(failures)} of {count} simulated jobs keep all invariants", sep="\n")
    sys.exit(bool(failures))
