"""Methods on several ranks, around a learner that is only a vector."""

import numpy as np
import pytest
from support.limits import DEADLOCK_S
from support.own_methods import start_exchange, take_step

from galampi.errors import LostRankError, UserError


@pytest.mark.mpi(ranks=[3], timeout=DEADLOCK_S)
def test_fedavg_averages_each_period_until_a_rank_leaves(comm) -> None:
    """The checkpoints differ in age, rank r moves by r in each step, and the ranks stop after 5, 6 and 9 steps."""
    exchange, z = start_exchange(comm, [0, 0, 0], update=comm.rank, method="fedavg:FedAvg", period=2)
    num_steps = (5, 6, 9)[comm.rank]
    for number in range(1, 1 + num_steps):
        exchange.control.count(10 * number)
        take_step(exchange, z, comm.rank + number, comm.rank)
    assert exchange.control.budget(1000, 0) == (30 * num_steps, 1000)
    exchange.control.leave()
    exchange.close()
    np.testing.assert_allclose(z, 4 + comm.rank * (num_steps - 4), rtol=1e-6)
    assert exchange.counts["sent_bytes"] == 2 * 16  # Two averages of 12 bytes, times 2 (n - 1) / n.


@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_diloco_takes_nesterov_steps_on_trained_parameters_only(comm) -> None:
    settings = {"method": "diloco:DiLoCo", "period": 1, "outer_learning_rate": 0.5, "outer_momentum": 0.5}
    exchange, z = start_exchange(comm, [0, 0], **settings)
    take_step(exchange, z, 1, 4 * comm.rank)
    assert z.tolist() == [0.5 * (2 + 0.5 * 2), 2]
    exchange.close()
    exchange, z = start_exchange(comm, z, update=1, saved=exchange.state()["method"], **settings)
    take_step(exchange, z, 2, 4 * comm.rank)
    assert z.tolist() == [1.5 + 0.5 * (2 + 0.5 * 3), 4]
    assert exchange.method.statistics() == {"momentum_norm": 3}
    exchange.close()


@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_average_of_unequal_arrays_is_refused_on_all_ranks(comm) -> None:
    exchange, z = start_exchange(comm, method="support.own_methods:Faulty", fault="sizes")
    with pytest.raises(UserError, match=rf"rank {comm.rank} averages {4 + 4 * comm.rank} bytes in step 1, and rank"):
        take_step(exchange, z, 1)
    exchange.close()


@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_average_gives_up_on_a_silent_rank_and_keeps_the_parameters(comm) -> None:
    exchange, z = start_exchange(comm, [3, 3], method="fedavg:FedAvg", period=1, silent_after_s=0.05)
    if comm.rank == 0:
        with pytest.raises(LostRankError, match="a rank has not answered"):
            take_step(exchange, z, 1)
        assert z.tolist() == [3, 3]
    comm.Barrier()
    exchange.close()


@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
@pytest.mark.parametrize(
    "gossip", [{}, {"repeatable": True}, {"method": "gala"}, {"method": "gala", "repeatable": True}], ids=str
)
def test_every_third_step_sends(comm, gossip) -> None:
    exchange, z = start_exchange(comm, [comm.rank] * 4, every=3, **gossip)
    sent = []
    for number in range(1, 10):
        take_step(exchange, z, number)
        sent.append(exchange.counts["sent"])
        comm.Barrier()
    assert sent == [0, 0, 1, 1, 1, 2, 2, 2, 3]
    assert exchange.counts["sent_bytes"] == 3 * 16
    assert 0 < z[0] < 1
    exchange.gossip.drain(z)
    exchange.close()


@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_share_of_a_delayed_message_depends_on_the_number_under_way(comm) -> None:
    """Two messages are under way in both cases, so a message gets a quarter of the weight."""
    for every in (1, 8):
        exchange, z = start_exchange(comm, every=every, delay_updates=2 * every)
        for number in range(1, every + 1):
            take_step(exchange, z, number)
        assert exchange.gossip.mixing.weight == 0.75
        exchange.gossip.drain(z)
        exchange.close()


@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_messages_in_flight_do_not_undo_an_outer_step(comm) -> None:
    for settings in ({}, {"sends_first": False}, {"delay_updates": 4}, {"message": "int8"}, {"repeatable": True}):
        exchange, z = start_exchange(comm, method="support.own_methods:Outer", **settings)
        for number in range(1, 13):
            take_step(exchange, z, number)
            comm.Barrier()
        exchange.gossip.drain(z)
        np.testing.assert_allclose(z, 4, rtol=0.01, err_msg=str(settings))
        assert comm.allreduce(exchange.gossip.mixing.weight) == pytest.approx(2)
        exchange.close()


@pytest.mark.more
@pytest.mark.mpi(ranks=[3], timeout=DEADLOCK_S)
def test_task_with_two_ranks_counts_as_much_as_one_with_a_single_rank(comm) -> None:
    """Ranks 0 and 1 have the task 1, and rank 2 the task -1."""
    task, weighted = (1, 1, -1)[comm.rank], {"rank_weight": (0.75, 0.75, 1.5)[comm.rank]}
    for method in ("fedavg:FedAvg", "dpsgd:DPSGD"):
        exchange, z = start_exchange(comm, [task] * 2, of_learner=weighted, method=method)
        for number in range(1, 25):
            take_step(exchange, z, number)
        np.testing.assert_allclose(z, 0, atol=1e-5, err_msg=method)
        exchange.close()

    # An optimizer with its own moments would cancel a factor on the gradient, so its step gets the factor.
    for shares_momentum in (False, True):
        exchange, z = start_exchange(comm, of_learner=weighted | {"shares_momentum": shares_momentum}, method="gala")
        exchange.method.gradient[:] = 1
        factors = take_step(exchange, z, 1), exchange.method.gradient[0]
        assert factors == ((1, weighted["rank_weight"]) if shares_momentum else (weighted["rank_weight"], 1))
        exchange.close()
