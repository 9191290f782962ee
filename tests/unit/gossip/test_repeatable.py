"""Repeatable gossip on the simulated network: no deadlock, and the same result at any speeds."""

import numpy as np
import pytest
from support.checked_network import CheckedMachine, CheckedMailboxes, CheckedNetwork
from support.mailboxes import random_graph, random_matching, star

from galampi.gossip import PushSum, complete, exponential, ring
from galampi.gossip.averaging import UniformAverage
from galampi.gossip.repeatable import RepeatableGossip
from galampi.simulation.network import Events
from galampi.simulation.settings import SimulatedGossipSettings


def train(gossip, mailboxes, z, last_step, history, is_regular):
    """Take random steps until the rank stops, and drain; yield wherever time may pass."""
    steps = np.random.default_rng(mailboxes.rank)
    while not gossip.has_stopped:
        mailboxes.progress[mailboxes.rank] = step = len(history) + 1
        while not gossip.may_receive():
            yield
        scale = gossip.before_step(z)
        z += scale * steps.standard_normal(z.size, np.float32)
        yield
        while not gossip.may_send():
            yield
        gossip.after_step(z, step)
        if step > 1 and not gossip.has_stopped:
            assert {sent_in for _, sent_in, _ in gossip.averaged} <= {step - 1}
            assert gossip.averaged or not is_regular
        history.append((gossip.averaged, mailboxes.progress.tolist()))
        if step == last_step:
            gossip.stop()
        yield
    while not gossip.drain_once(z):
        yield


def simulate(settings, graph, drop_probability, last_steps, seed):
    """Return parameters, weights and history of all ranks, on a random machine."""
    random, n = np.random.default_rng(seed), settings.num_ranks
    machine = CheckedMachine(ranks_per_node=random.integers(1, 4), latency_s=1.0, num_pieces=2, has_threads=seed % 2)
    network = CheckedNetwork(events := Events(n), settings, machine, random)
    z, gossips, histories = np.zeros((n, 5), np.float32), [], [[] for _ in range(n)]

    def advance(program, period_s):
        if next(program, "ended") != "ended":
            events.at(events.now_s + random.exponential(period_s), advance, program, period_s)

    topology, is_regular = graph(n), graph in (exponential, ring, complete) and not drop_probability
    options = {"all_peers": settings.all_peers, "drop_probability": drop_probability}
    for rank in range(n):
        mailboxes = CheckedMailboxes(network, topology, rank, z[0])
        mixing = UniformAverage() if settings.method == "gala" else PushSum(0)
        gossips.append(RepeatableGossip(mailboxes, mixing, **options))
        program = train(gossips[-1], mailboxes, z[rank], last_steps[rank], histories[rank], is_regular)
        events.at(0, advance, program, random.choice([0.3, 3]))
    assert not events.run(10_000), "deadlock"
    assert not network.in_flight and (drop_probability or not any(gossip.skipped.any() for gossip in gossips))
    weights = [gossip.mixing.weight for gossip in gossips]
    assert sum(weights) == pytest.approx(n)
    return z.tobytes(), weights, histories


@pytest.mark.more
@pytest.mark.parametrize("all_peers", [False, True])
@pytest.mark.parametrize(
    ("graph", "drops"),
    [(exponential, 0), (ring, 0), (complete, 0), (star, 0), (random_graph, 0.3), (random_matching, 0)],
)
@pytest.mark.parametrize(("method", "form"), [("push-sum", "full"), ("push-sum", "int8"), ("gala", "full")])
def test_result_does_not_depend_on_speeds_or_latencies(method, form, graph, drops, all_peers):
    for last_steps in ([9, 9], [1, 0, 0], [0, 8, 0, 9, 0, 0], [7] * 5):
        options = {"method": method, "form": form, "all_peers": all_peers}
        settings = SimulatedGossipSettings(num_ranks=len(last_steps), **options)
        first, *others = (simulate(settings, graph, drops, last_steps, seed) for seed in range(4))
        assert others == [first] * 3
