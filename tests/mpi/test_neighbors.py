"""`Method.mix` and `Method.gather` between real ranks, and the methods in jobs/ against the results of their papers."""

import numpy as np
import pytest
from support.limits import DEADLOCK_S
from support.own_methods import JOBS, in_hook, start_exchange

from galampi.errors import LostRankError, UserError

IDLE = "support.own_methods:Idle"
CURVATURES, OPTIMA = np.array([0.5, 1, 1.5, 2]), np.array([3.0, -1, 2, -2])
"""Rank r minimises CURVATURES[r] (x - OPTIMA[r])^2 / 2."""
OPTIMUM = CURVATURES @ OPTIMA / CURVATURES.sum()


@pytest.mark.library
@pytest.mark.mpi(ranks=[3], timeout=DEADLOCK_S)
def test_mix_and_gather_on_a_star(comm) -> None:
    exchange, _ = start_exchange(comm, method=IDLE, topology="graphs:star")
    rank, peers = comm.rank, [[1, 2], [0], [0]][comm.rank]
    with in_hook(exchange, 1) as method:
        # This array is larger than a mailbox.
        array = np.full((200, 100), 3.0 * rank)
        assert method.mix(array)
        np.testing.assert_allclose(array, [3, 2, 4][rank])
        assert exchange.counts["sent_bytes"] == len(peers) * array.nbytes + 10  # The first call meets all ranks.

        for weights, expected in (({peers[0]: 0.25}, [0.25, 0.75, 1.5]), ({rank: 2, peers[0]: 1}, [1, 2, 4])):
            method.mix(array := np.array(rank, np.float32), weights)
            assert array == expected[rank]

        arrays = method.gather(np.full((3, 2), rank, np.int8).T[:1])
        assert {peer: each.tolist() for peer, each in arrays.items()} == {peer: [[peer] * 3] for peer in [rank, *peers]}
        assert method.mix(np.zeros(0))

        for compress, fraction in (("bfloat16", 2 / 4), ("int8", 260 / 1024)):
            array, sent_bytes = np.random.default_rng(rank).random(1024, np.float32), exchange.counts["sent_bytes"]
            total, exact = comm.allreduce(array), array.copy()
            assert method.mix(array, compress=compress)
            assert exchange.counts["sent_bytes"] - sent_bytes == len(peers) * fraction * array.nbytes
            method.mix(exact)
            np.testing.assert_allclose(array, exact, atol=0.02)
            np.testing.assert_allclose(comm.allreduce(array), total, atol=1e-5)

        # Rank 1 does not wait for rank 2, which is not its neighbour.
        if rank == 2:
            comm.recv(source=1)
        assert method.mix(array)
        if rank == 1:
            comm.send(None, 2)
    exchange.close()


@pytest.mark.more
@pytest.mark.mpi(ranks=[4], timeout=DEADLOCK_S)
def test_turns_of_a_changing_graph_and_a_rank_that_leaves(comm) -> None:
    exchange, _ = start_exchange(comm, method=IDLE, topology="graphs:one_peer_exponential")
    arrays = np.full((2, 1), float(comm.rank))
    for turn, number in enumerate((2, 4)):
        with in_hook(exchange, number) as method:
            assert method.mixing_weights == {comm.rank: 0.5, (comm.rank - 2**turn) % 4: 0.5}
            assert method.mix(arrays[0]) and method.mix(arrays[1])
    assert arrays.tolist() == [[1.5], [1.5]]

    # The news spreads from neighbour to neighbour, while the other ranks still train.
    if comm.rank == 0:
        exchange.control.leave()
    for number in range(5, 10) if comm.rank else ():
        with in_hook(exchange, number) as method:
            has_mixed = method.mix(array := np.array([1.0 * comm.rank]))
    assert comm.rank == 0 or (not has_mixed and array == comm.rank)
    comm.Barrier()
    exchange.close()


@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_lost_neighbor_and_unequal_arrays_are_errors(comm) -> None:
    for is_lost in (False, True):
        exchange, z = start_exchange(comm, method=IDLE)
        with in_hook(exchange, 1) as method:
            method.mix(z)
            comm.Barrier()
            if not is_lost:
                with pytest.raises(UserError, match="all ranks must do the same"):
                    method.mix(z[: 1 + comm.rank])
            elif comm.rank == 0:
                exchange.mailboxes.announce_loss()
                with pytest.raises(LostRankError):
                    method.mix(z)
        comm.Barrier()
        exchange.close()


def descend(comm, rate, num_steps, start=(0.0,), **gossip):
    """Return the parameters of all ranks after each step of gradient descent, [steps, n, P], and the bytes sent."""
    exchange, z = start_exchange(comm, [*start, 0], **gossip)
    gradient, history = exchange.method.gradient, []
    for number in range(1, 1 + num_steps):
        gradient[:-1] = CURVATURES[comm.rank] * (z[:-1] - OPTIMA[comm.rank])
        factor = exchange.before_step(number, 1, 0.0, lambda: False, rate)
        z -= rate * factor * gradient
        exchange.after_step(0.0)
        history.append(z[:-1].copy())
    exchange.gossip.drain(z)
    exchange.close()
    return np.stack(comm.allgather(history), axis=1), exchange.counts["sent_bytes"]


@pytest.mark.one_mpi
@pytest.mark.more
@pytest.mark.mpi(ranks=[4], timeout=DEADLOCK_S)
def test_examples_reach_the_results_of_their_papers(comm) -> None:
    torus = {"topology": "graphs:torus"}  # A cycle, whose Metropolis weights are 1/3.
    mixing = (1 - np.eye(4)[::-1]) / 3

    # D-PSGD ends at the fixed point of x <- W x - rate A (x - b), whose error is proportional to the rate.
    errors = []
    for rate in (0.1, 0.05):
        last = descend(comm, rate, 220, method="dpsgd:DPSGD", **torus)[0][-1, :, 0]
        expected = np.linalg.solve(np.eye(4) - mixing + rate * np.diag(CURVATURES), rate * CURVATURES * OPTIMA)
        np.testing.assert_allclose(last, expected, atol=1e-5)
        errors.append(np.abs(last - OPTIMUM).max())
    assert errors[0] > 0.1 and errors[1] / errors[0] == pytest.approx(0.5, abs=0.1)

    # Gradient tracking reaches the optimum at a linear rate with a constant learning rate, also on a changing graph.
    for topology in ("graphs:torus", "graphs:random_matching"):
        history, _ = descend(comm, 0.1, 160, method="gradient_tracking:GradientTracking", topology=topology)
        errors = np.abs(history - OPTIMUM).max(axis=(1, 2))
        assert (errors < 0.95 ** np.arange(160)).all() and errors[-1] < 1e-5, topology

    # CHOCO reaches the exact mean although its messages are rounded, which plain averaging of such messages does not.
    start = np.random.default_rng(comm.rank).random(1024)
    history, sent_bytes = descend(comm, 0, 40, start, method="choco:ChocoSGD", **torus)
    assert np.abs(history[-1] - comm.allreduce(start) / 4).max() < 1e-5
    assert sent_bytes < 0.26 * 40 * 2 * 4 * 1024
    history, _ = descend(comm, 0.1, 120, method="choco:ChocoSGD", **torus)
    assert history[-1].mean() == pytest.approx(OPTIMUM, abs=0.2)

    # With a period of 1, SlowMo is synchronous gradient descent with momentum.
    history, _ = descend(comm, 0.1, 20, method="slowmo:SlowMo", period=1, beta=0.7, repeatable=True)
    x = momentum = 0.0
    for found in history:
        momentum = 0.7 * momentum + np.mean(CURVATURES * (x - OPTIMA))
        x -= 0.1 * momentum
        np.testing.assert_allclose(found, x, atol=1e-5)

    for name in ("dpsgd", "gradient_tracking", "choco", "slowmo"):
        assert len((JOBS / f"{name}.py").read_text().splitlines()) <= 40
