"""Order of an update, and the effective step."""

from dataclasses import asdict

import numpy as np
import pytest
from support.mailboxes import MemoryMailboxes, between_nodes, funnel, random_graph, random_matching, star, torus

from galampi.errors import UserError
from galampi.gossip import Gossip, PushSum, complete, exponential, ring
from galampi.gossip.averaging import StepScale, UniformAverage
from galampi.gossip.gossip import check_weight_floor


def ensemble(topology, mixing, **options):
    """Return the ranks, and their parameters: two numbers each, of which optimizer steps move the first."""
    ranks = [Gossip(end, mixing(), **options) for end in MemoryMailboxes(topology).ends]
    return ranks, np.zeros((topology.num_ranks, 2), np.float32)


def update(rank, z, step=1.0) -> None:
    scale = rank.before_step(z)
    z[0] += step * scale
    rank.after_step(z)


@pytest.mark.parametrize("graph", [exponential, torus, star, random_matching])
@pytest.mark.parametrize("full_period", [2, 4])
def test_values_that_only_some_messages_hold_reach_all_ranks(graph, full_period) -> None:
    """If the period divides the number of out-peers, every fourth round has the same peers."""
    sizes = []
    options = {"full_period": full_period, "on_message": lambda message: sizes.append(message.payload.size)}
    ranks, z = ensemble(graph(16), PushSum, num_rare=1, **options)
    z[0] = 16
    for _ in range(300 * full_period):  # The centre of the star reaches each rank in one of 15 rounds.
        for rank, own in zip(ranks, z, strict=True):
            rank.step(own)
    np.testing.assert_allclose(z[:, 0], 1, rtol=0.02)
    assert np.ptp(z[:, 1]) < 0.05 * z[:, 1].mean()
    assert sizes.count(2) == pytest.approx(len(sizes) / full_period, rel=0.02)


def test_push_sum_averages_steps_and_sends() -> None:
    ranks, z = ensemble(ring(2), PushSum)
    z[:, 1] = 8, 0
    # Rank 0 has no message. It steps by 1 at weight 1, then sends half its weight with the new parameters.
    update(ranks[0], z[0])
    np.testing.assert_array_equal(z[0], [1, 8])
    # Rank 1 averages the message (a third of its new weight) and steps at weight 3/2, the mean of its weights.
    update(ranks[1], z[1])
    np.testing.assert_allclose(z[1], [1 / 3 + 1 / 1.5, 8 / 3], rtol=1e-6)
    assert ranks[1].mixing.step_weight == 1.5
    assert ranks[1].mixing.weight == 0.75
    # Rank 0 holds weight 1/2 and receives 3/4.
    update(ranks[0], z[0], step=0)
    np.testing.assert_allclose(z[0], [1, (0.5 * 8 + 0.75 * 8 / 3) / 1.25], rtol=1e-6)


def test_update_lists_all_messages_received_since_the_last_one() -> None:
    (sender, receiver), z = ensemble(ring(2), PushSum)
    assert not receiver.receive(z[1])
    # Weights 1/2 and 1/4 arrive along one edge, 1 s and 2 s old.
    for number in (1, 2):
        z[0] = 7 * number
        sender.step(z[0], update=number)
        assert receiver.receive(z[1], time_s=number)
    assert receiver.step(z[1]) == 1.5
    np.testing.assert_allclose(receiver.averaged, [(0, 1, 2 / 7), (0, 2, 1 / 7)])
    np.testing.assert_allclose(z[1], 4, rtol=1e-6)
    receiver.step(z[1])
    assert receiver.averaged == []


@pytest.mark.parametrize("all_peers", [False, True])
def test_algorithm_1_of_two_ranks_steps_sends_and_averages(all_peers) -> None:
    ranks, z = ensemble(exponential(2), UniformAverage, all_peers=all_peers)
    z[:, 1] = 0, 4
    update(ranks[0], z[0])
    np.testing.assert_array_equal(z[0], [1, 0])
    # Rank 1 steps to (1, 4), sends that, and averages it with the (1, 0) of rank 0.
    update(ranks[1], z[1])
    np.testing.assert_array_equal(z[1], [1, 2])
    # Rank 0 steps to (2, 0), sends that, and averages it with the (1, 4) that rank 1 sent before averaging.
    update(ranks[0], z[0])
    np.testing.assert_array_equal(z[0], [1.5, 2])


@pytest.mark.parametrize("mixing", [PushSum, UniformAverage])
def test_delayed_message_is_averaged_after_delay_updates(mixing) -> None:
    mailboxes = MemoryMailboxes(ring(2)).ends
    ranks = [Gossip(end, mixing(), delay_updates=2) for end in mailboxes]
    z = np.array([[8, 0], [0, 0]], np.float32)
    update(ranks[0], z[0], step=0)
    for num_received in (0, 0, 1):
        update(ranks[1], z[1], step=0)
        assert ranks[1].received[0] == num_received
        assert (z[1, 0] > 0) == (num_received == 1)
    # A message still in the mailbox at the end is averaged without delay.
    update(ranks[0], z[0], step=0)
    assert mailboxes[1].poll()
    ranks[1].drain_once(z[1])
    assert ranks[1].received[0] == 2


def run_in_turn(ranks, z, num_updates, step=0.0) -> None:
    for _, number in np.ndindex(num_updates, len(ranks)):
        update(ranks[number], z[number], step)


@pytest.mark.parametrize("mixing", [PushSum, UniformAverage])
@pytest.mark.parametrize("delay_updates", [4, 64])
def test_delay_keeps_the_rate_of_messages(mixing, delay_updates) -> None:
    (prompt, z), (late, late_z) = (ensemble(exponential(4), mixing, delay_updates=each) for each in (0, delay_updates))
    run_in_turn(prompt, z, 200)
    run_in_turn(late, late_z, 200)
    assert [rank.sent.sum() for rank in late] == [rank.sent.sum() for rank in prompt]
    assert [rank.received.sum() + delay_updates for rank in late] == [rank.received.sum() for rank in prompt]


@pytest.mark.parametrize("options", [{"delay_updates": 16}, {"drop_probability": 0.5}])
def test_slow_link_conserves_weight_and_the_mean(options) -> None:
    ranks, z = ensemble(star(3), PushSum, **options)
    z[:, 1] = 0, 3, 9
    run_in_turn(ranks, z, 600, step=1.0)
    for rank, each in zip(ranks, z, strict=True):
        rank.drain(each)
    weights = np.array([rank.mixing.weight for rank in ranks])
    assert weights.sum() == pytest.approx(3)
    np.testing.assert_allclose(weights @ z / 3, [600, 4], rtol=0.01)
    np.testing.assert_allclose(z[:, 1], 4, rtol=1e-3)
    assert sum(rank.sent.sum() for rank in ranks) == sum(rank.received.sum() for rank in ranks)


def test_drops_follow_their_probability_and_seed() -> None:
    def count_drops(seed):
        ranks, z = ensemble(ring(2), lambda: PushSum(0), drop_probability=0.25, seed=seed)
        run_in_turn(ranks, z, 400)
        return [int(rank.skipped[0]) for rank in ranks]

    assert count_drops(1) == count_drops(1) != count_drops(2)
    # The standard deviation is 8.7.
    assert count_drops(1) == pytest.approx([100, 100], abs=30)


def test_delay_that_needs_too_much_memory_is_refused() -> None:
    with pytest.raises(UserError, match=r"delay_updates holds back 1,000,000,000,000,000 messages on a rank: needs"):
        ensemble(ring(2), PushSum, delay_updates=10**15)


@pytest.mark.parametrize("all_peers", [False, True])
@pytest.mark.parametrize("graph", [star, torus, random_graph, between_nodes, funnel])
def test_no_rank_runs_out_of_weight_on_any_graph(graph, all_peers) -> None:
    ranks, z = ensemble(graph(18), lambda: PushSum(0), all_peers=all_peers)
    run_in_turn(ranks, z, 100)
    assert min(rank.mixing.step_weight for rank in ranks) > 1 / 3


def test_counts_by_hop_have_zeros_where_an_edge_is_missing() -> None:
    ranks, z = ensemble(star(3), PushSum, all_peers=True)
    run_in_turn(ranks, z, 2)
    # Rank 1 sends to rank 1 + 2, and receives from rank 1 - 1.
    assert [each.tolist() for each in ranks[1].counts_by_hop()] == [[1, 2], [0, 2], [2, 0], [0, 0]]


def test_algorithm_1_on_a_star_takes_the_in_peers_in_turn() -> None:
    ranks, z = ensemble(star(3), UniformAverage)
    z[:, 1] = 0, 4, 8
    run_in_turn(ranks, z, 2)
    # The centre finds no message of rank 1 in its first update, and averages that of rank 2 in its second.
    np.testing.assert_array_equal(z[:, 1], [4, 2, 4])


def test_algorithm_1_on_the_ring_of_three() -> None:
    ranks, z = ensemble(ring(3), UniformAverage)
    z[:, 1] = 0, 6, 12
    for rank, each in zip(ranks, z, strict=True):
        update(rank, each)
    # Rank 0 had no message yet. Rank 1 averaged rank 0's message. Rank 2 averaged rank 1's unaveraged parameters.
    np.testing.assert_array_equal(z, [[1, 0], [1, 3], [1, 9]])
    update(ranks[0], z[0])
    np.testing.assert_array_equal(z[0], [1.5, 6])


def test_algorithm_1_with_all_peers_of_three() -> None:
    ranks, z = ensemble(exponential(3), UniformAverage, all_peers=True)
    z[:, 1] = 0, 3, 9
    for rank, each in zip(ranks, z, strict=True):
        update(rank, each)
    # Only rank 2 had messages from both its in-peers.
    np.testing.assert_array_equal(z, [[1, 0], [1, 3], [1, 4]])
    update(ranks[0], z[0])
    np.testing.assert_allclose(z[0], [4 / 3, 4], rtol=1e-6)


def test_algorithm_1_in_rotation_averages_the_in_peer_of_the_round() -> None:
    ranks, z = ensemble(exponential(4), UniformAverage)
    z[:, 1] = 0, 4, 8, 12
    for rank, each in zip(ranks, z, strict=True):
        update(rank, each, step=0)
    # Round 1 uses hop 1: each rank averages the previous rank's message, if it has been sent.
    np.testing.assert_array_equal(z[:, 1], [0, 2, 6, 10])
    # Round 2 uses hop 2: rank 3's message along hop 1 waits for the next round with hop 1.
    update(ranks[2], z[2], step=0)
    np.testing.assert_array_equal(z[2, 1], 6)
    update(ranks[0], z[0], step=0)
    np.testing.assert_array_equal(z[0, 1], 3)
    update(ranks[0], z[0], step=0)
    np.testing.assert_array_equal(z[0, 1], (3 + 12) / 2)


CASES = [
    *((exponential(num_ranks), [1.0] * num_ranks, False) for num_ranks in (1, 2, 3, 5, 16)),
    (exponential(8), [3.0, *[1.0] * 7], False),
    (exponential(8), [10.0, *[1.0] * 7], False),
    (exponential(16), [1.0] * 16, True),
    (complete(5), [1.0] * 5, True),
    *((graph(9), [1.0] * 9, all_peers) for graph in (star, torus, random_graph) for all_peers in (False, True)),
    (star(5), [3.0, *[1.0] * 4], False),
]


def simulate(topology, periods, mixing, *, all_peers, num_updates=600):
    """Take unit steps on ranks of unequal speed; return the ratio of their mean's actual to intended movement."""
    ranks, z = ensemble(topology, mixing, all_peers=all_peers)
    random = np.random.default_rng(3)
    due, num_steps = random.random(len(ranks)), np.zeros(len(ranks))
    while num_steps.max() < num_updates:
        i = int(due.argmin())
        due[i] += periods[i] * random.uniform(0.7, 1.3)
        num_steps[i] += 1
        update(ranks[i], z[i])
    for rank, each in zip(ranks, z, strict=True):
        rank.drain(each)
    weights = np.array([rank.mixing.weight for rank in ranks])
    moved = np.array([rank.mixing.moved for rank in ranks])
    np.testing.assert_allclose(moved, z[:, 0], rtol=1e-4)
    return weights @ z[:, 0].astype(np.float64) / num_steps.sum()


@pytest.mark.parametrize(("topology", "periods", "all_peers"), CASES)
def test_ensemble_moves_by_the_learning_rate(topology, periods, all_peers) -> None:
    assert simulate(topology, periods, PushSum, all_peers=all_peers) == pytest.approx(1, abs=0.01)


def test_algorithm_1_moves_by_a_part_of_the_learning_rate() -> None:
    assert 0.7 < simulate(exponential(2), [1.0, 1.0], UniformAverage, all_peers=False) < 0.95


def test_step_scale_is_bounded_at_small_weights() -> None:
    scale = StepScale()
    for _ in range(200):
        scale.next(1.0)
    assert scale.next(1 / 8) < 1.02


def test_step_scale_resumes_from_its_state() -> None:
    scale = StepScale()
    for weight in (1.0, 0.5, 1.5):
        scale.next(weight)
    assert StepScale(**asdict(scale)).next(0.75) == scale.next(0.75)


@pytest.mark.parametrize(
    ("topology", "weight_floor", "all_peers", "refused"),
    [
        (exponential(2), 0.51, False, True),
        (exponential(2), 0.5, False, False),
        (ring(2), 0.6, True, True),
        (complete(16), 1 / 16, True, False),
        (complete(17), 1 / 16, True, True),
        (complete(17), 1 / 16, False, False),
        (exponential(1), 0.9, False, False),
        (star(40), 1 / 16, True, False),
    ],
)
def test_weight_floor_that_prevents_all_messages_is_refused(topology, weight_floor, all_peers, refused) -> None:
    peers = topology.out_peers(topology.num_ranks - 1)
    sends = PushSum(weight_floor).share(len(peers) if all_peers else 1) is not None or not peers
    assert sends != refused
    if refused:
        with pytest.raises(UserError, match=r"weight_floor is .*; must be at most 1/\d+"):
            check_weight_floor(topology, weight_floor, all_peers=all_peers)
    else:
        check_weight_floor(topology, weight_floor, all_peers=all_peers)


def test_push_sum_follows_a_changing_graph_to_the_mean() -> None:
    ranks, z = ensemble(topology := random_matching(5), PushSum)
    z[:, 1] = range(5)
    for turn in range(100):
        for number, rank in enumerate(ranks):
            before = rank.sent + rank.skipped
            update(rank, z[number], step=0)
            assert [topology[number][edge] for edge in np.flatnonzero(rank.sent + rank.skipped - before)] == list(
                topology.at(turn)[number]
            )
    np.testing.assert_allclose(z[:, 1], 2, rtol=1e-5)


def test_algorithm_1_averages_a_late_message_of_a_changing_graph_at_once() -> None:
    ranks, z = ensemble(topology := random_matching(8), UniformAverage)
    (late,) = topology.at(0)[0]
    assert topology.at(1)[0] != (late,)
    z[late] = 2
    for rank in (0, late, 0):
        update(ranks[rank], z[rank], step=0)
    assert z[0, 0] == 1
