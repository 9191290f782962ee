"""The relay brings every row to every other rank once, and in order."""

import numpy as np
import pytest
from support.mailboxes import funnel, random_graph, star, torus

from galampi.gossip import complete, exponential, ring
from galampi.gossip.transition_relay import Relay

ROW = np.dtype([("origin", np.int64), ("number", np.int16)])


def rows_of(rank, numbers):
    return np.array([(rank, number) for number in numbers], ROW)


@pytest.mark.parametrize("num_ranks", [2, 3, 7, 16])
@pytest.mark.parametrize("graph", [exponential, ring, complete, star, torus, random_graph, funnel])
def test_each_row_reaches_each_other_rank_once_and_in_order(graph, num_ranks):
    topology, generator = graph(num_ranks), np.random.default_rng(num_ranks)
    relays, counts = [Relay(topology, rank, ROW, 1) for rank in range(num_ranks)], [0] * num_ranks

    def send(rank, edge):
        peer = topology[rank][edge := edge % len(topology[rank])]
        assert relays[rank].max_out_bytes[edge] == relays[peer].max_in_bytes[topology.in_edge(rank, peer)]
        relays[peer].receive(attachment := relays[rank].attach(edge))
        return len(attachment)

    for rank, num_new, edge in generator.integers([num_ranks, 3, topology.max_degree], size=(200, 3)).tolist():
        relays[rank].publish(rows_of(rank, range(counts[rank], counts[rank] + num_new)))
        counts[rank] += num_new
        send(rank, edge)
    while sum(send(rank, edge) for rank, edge in np.ndindex(num_ranks, topology.max_degree)):
        pass
    for rank, relay in enumerate(relays):
        rows, distances = relay.take_arrived()
        assert (rows["origin"] == (rank - distances) % num_ranks).all()
        for origin, count in enumerate(counts):
            assert rows["number"][rows["origin"] == origin].tolist() == [*range(count * (origin != rank))]
        assert not len(relay.take_arrived()[0])


def test_rows_that_do_not_fit_wait_for_the_next_message():
    sender, receiver = (Relay(ring(2), rank, ROW, 1) for rank in range(2))
    sender.publish(rows_of(0, range(400)))
    for numbers in (range(256), range(256, 400), ()):
        receiver.receive(attachment := sender.attach(0))
        assert len(attachment) <= sender.max_out_bytes[0]
        assert receiver.take_arrived()[0]["number"].tolist() == list(numbers)


@pytest.mark.parametrize("graph", [exponential, ring, complete])
def test_memory_grows_in_proportion_to_the_ranks(graph):
    small, large = (Relay(graph(num_ranks), 0, ROW, 16).memory_bytes for num_ranks in (20, 200))
    assert large / small <= 199 / 19


def test_queue_towards_a_stalled_rank_keeps_only_its_newest_rows():
    sender, receiver = (Relay(ring(2), rank, ROW, 1) for rank in range(2))
    sender.publish(rows_of(0, range(5000)))
    assert sum(len(sender.attach(0)) for _ in range(20)) == 2 * sender.max_out_bytes[0]
    sender.publish(rows_of(0, [5000]))
    receiver.receive(sender.attach(0))
    assert not len(receiver.take_arrived()[0])
    receiver.skip_to(1, 5000)
    assert receiver.take_arrived()[0]["number"].tolist() == [5000]


def run_job(topology, num_rounds, stalled_rounds):
    """Let each rank publish 8 rows and send one message in a round, except rank 1 in some rounds.

    Overdue rows come from their origins' files, which lack the last two rounds. Return the rows that each rank has of
    each origin, the number that each has published, and the rounds in which files were read.
    """
    ranks = range(topology.num_ranks)
    relays, counts, looks = [Relay(topology, rank, ROW, 8) for rank in ranks], [0 for _ in ranks], set()
    received = [[[] for _ in ranks] for _ in ranks]
    for turn, rank in np.ndindex(num_rounds, topology.num_ranks):
        if rank == 1 and turn in stalled_rounds:
            continue
        relay, counts[rank] = relays[rank], counts[rank] + 8
        relay.publish(rows_of(rank, range(counts[rank] - 8, counts[rank])))
        for origin, number in relay.take_arrived()[0].tolist():
            received[rank][origin].append(number)
        for distance, first in relay.take_overdue():
            received[rank][rank - distance] += range(first, counts[rank - distance] - 16)
            relay.skip_to(distance, max(first, counts[rank - distance] - 16))
            looks.add(turn)
        peer = topology.out_peers(rank)[edge := turn % len(topology[rank])]
        if peer != 1 or turn not in stalled_rounds:
            relays[peer].receive(relay.attach(edge))
    return received, counts, looks


@pytest.mark.more
@pytest.mark.parametrize("graph", [exponential, ring, star])
@pytest.mark.parametrize("stalled_rounds", [range(0), range(10, 300), range(10, 1000)])
def test_stalled_rank_cuts_nobody_off(graph, stalled_rounds):
    received, counts, looks = run_job(graph(8), 450, stalled_rounds)
    for rank, origin in np.ndindex(8, 8):
        if rank != origin and not (rank == 1 and 449 in stalled_rounds):
            numbers = received[rank][origin]
            assert numbers == list(range(len(numbers))) and len(numbers) >= counts[origin] - 8 * 40
    # Files are read only for as long as they are needed.
    assert bool(looks) == bool(stalled_rounds) and max(looks, default=0) < stalled_rounds.stop + 100
