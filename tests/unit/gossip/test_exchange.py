"""Order of an update, and the effective step."""

from dataclasses import asdict

import numpy as np
import pytest
from support.mailboxes import MemoryMailboxes

from galampi.errors import UserError
from galampi.gossip import Gossip, PushSum, UniformAverage, check_weight_floor, complete, exponential, ring
from galampi.gossip.averaging import StepScale


def ensemble(topology, mixing, *, all_peers=False):
    """Return the ranks, and their parameters: two numbers each, of which optimizer steps move the first."""
    ranks = [Gossip(end, mixing(), all_peers=all_peers) for end in MemoryMailboxes(topology).ends]
    return ranks, np.zeros((topology.num_ranks, 2), np.float32)


def update(rank, z, step=1.0) -> None:
    scale = rank.before_step(z)
    z[0] += step * scale
    rank.after_step(z)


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
    ],
)
def test_weight_floor_that_prevents_all_messages_is_refused(topology, weight_floor, all_peers, refused) -> None:
    gossip = Gossip(MemoryMailboxes(topology).ends[0], UniformAverage(), all_peers=all_peers)
    mixing = PushSum(weight_floor)
    sends = mixing.share(len(gossip._round_edges())) is not None or not topology.hops
    assert sends != refused
    if refused:
        with pytest.raises(UserError, match=r"weight_floor is .*; must be at most 1/\d+"):
            check_weight_floor(topology, weight_floor, all_peers=all_peers)
    else:
        check_weight_floor(topology, weight_floor, all_peers=all_peers)
