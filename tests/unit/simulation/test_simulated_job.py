"""Results of simulated jobs, and the command `simulate`."""

import json
import sys
from dataclasses import replace

import numpy as np
import pytest
from support.mailboxes import random_graph, star, torus
from support.runs import make_run
from support.simulated_exchange import simulate as simulate_run

from galampi.cli import run
from galampi.errors import ResultsError, UserError
from galampi.results import open_run
from galampi.simulation.settings import Machine, SimulatedGossipSettings
from galampi.simulation.simulated_job import SimulatedJob, measure, measure_allreduce
from galampi.simulation.tables import compare, imitate_run

EQUAL = Machine(rank_spread=0.0, update_spread=0.1)


def simulated(machine=EQUAL, num_updates=300, **exchange):
    return measure(
        SimulatedJob(SimulatedGossipSettings(**{"num_ranks": 8, "message_bytes": 0.0, **exchange}), machine),
        num_updates,
    )


def test_push_sum_has_full_speed_and_effective_step() -> None:
    result = simulated()
    assert result.efficiency == pytest.approx(1, abs=0.01)
    assert result.effective_step == pytest.approx(1, abs=0.01)
    assert result.received == pytest.approx(1, abs=0.05)
    assert 0.4 < result.age_updates < 0.7


@pytest.mark.parametrize("graph", [star, torus, random_graph])
def test_push_sum_keeps_its_weight_and_an_effective_step_of_1_on_any_graph(graph) -> None:
    job = SimulatedJob(SimulatedGossipSettings(num_ranks=9), Machine(ranks_per_node=4), topology=graph(9))
    assert measure(job, 300).effective_step == pytest.approx(1, abs=0.01)
    assert job.weights().sum() + sum(each.weight for each in job.network.in_flight.values()) == pytest.approx(9)


def test_graph_comes_from_a_module_in_the_current_folder(tmp_path, monkeypatch) -> None:
    (tmp_path / "two_halves.py").write_text("def graph(n):\n    return [[(rank + 2) % n] for rank in range(n)]\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", [*sys.path])
    words = ["simulate", "--topology", "two_halves:graph", "--method", "gala", "--updates", "20", "--ranks"]
    assert run([*words, "3"]) == 0
    with pytest.raises(UserError, match="for 4 ranks, the graph is not strongly connected"):
        run([*words, "4"])


def test_straggler_slows_allreduce_but_not_gossip() -> None:
    slow = Machine(rank_spread=0.0, update_spread=0.1, num_stragglers=1, slowdown=4)
    # Seven ranks at full speed and one at a quarter; or eight at a quarter.
    assert simulated(slow).updates_per_s == pytest.approx(7.25 / slow.update_s, rel=0.02)
    together = measure_allreduce(SimulatedGossipSettings(num_ranks=8, message_bytes=0.0), slow, 300, seed=0)
    assert together.updates_per_s == pytest.approx(2 / slow.update_s, rel=0.02)


def test_allreduce_pays_latency_between_nodes_and_ends_at_a_death() -> None:
    machine = replace(EQUAL, update_spread=0.0, latency_s=0.1, ranks_per_node=8, memory_bytes_per_s=1e15)
    exchange = SimulatedGossipSettings(num_ranks=8, message_bytes=1.0)
    alone = measure_allreduce(exchange, machine, 100, seed=0)
    assert alone.efficiency == pytest.approx(1)
    # With two nodes, each update waits for one round trip.
    apart = measure_allreduce(exchange, replace(machine, ranks_per_node=4), 100, seed=0)
    assert apart.efficiency == pytest.approx(machine.update_s / (machine.update_s + 0.2), rel=1e-3)
    dies = measure_allreduce(exchange, replace(machine, num_deaths=1), 100, seed=0)
    assert dies.updates_per_s == pytest.approx(alone.updates_per_s / 2)


def test_copies_take_time() -> None:
    # Each update puts one message and averages one; each copy takes a tenth of an update.
    slow = Machine(rank_spread=0.0, memory_bytes_per_s=1e6)
    assert simulated(slow, message_bytes=0.1e6 * slow.update_s).efficiency == pytest.approx(1 / 1.2, rel=0.02)


def test_messages_wait_for_a_narrow_link() -> None:
    # Each rank on a node of its own, whose link takes three updates for a message.
    bytes_a_put = 1e6 * 3 * EQUAL.update_s
    narrow = Machine(rank_spread=0.0, ranks_per_node=1, node_bytes_per_s=1e6, memory_bytes_per_s=1e15)
    result = simulated(narrow, message_bytes=bytes_a_put)
    assert result.received == pytest.approx(1 / 3, abs=0.03)
    assert result.efficiency == pytest.approx(1, abs=0.01)
    assert result.age_updates > 3


def test_dead_and_late_ranks() -> None:
    dying = simulated(Machine(num_deaths=3, update_spread=0.1))
    assert 5 / 8 < dying.efficiency < 0.95
    late = SimulatedJob(SimulatedGossipSettings(num_ranks=8), Machine(num_late=4, update_s=0.046))
    late.begin(100.0)
    late.events.run(0.1)
    assert sum(rank.num_updates == 0 for rank in late.ranks) == 4


def test_table_and_json_file(tmp_path, capsys) -> None:
    out = tmp_path / "table.json"
    assert run(["simulate", "--ranks", "1", "4", "--updates", "30", "--out", str(out)]) == 0
    head, *rows = capsys.readouterr().out.splitlines()
    assert head.split()[:3] == ["ranks", "method", "updates/s"]
    assert [row.split()[:2] for row in rows] == [[n, m] for n in "14" for m in ("push-sum", "gala", "allreduce")]
    record = json.loads(out.read_text())
    assert record["machine"]["ranks_per_node"] == 32
    assert [job["exchange"]["num_ranks"] for job in record["jobs"]] == [1, 1, 1, 4, 4, 4]
    assert record["jobs"][0]["measured"]["age_updates"] is None


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["--updates", "3"], "--updates is 3; must be at least 20"),
        (["--peers", "all", "--ranks", "300", "--topology", "complete"], "weight_floor is 0.0625; must be at most"),
        (["--topology", "rign"], "is 'rign'; must be 'exponential', .* or 'module:name'"),
        (["--deaths", "16"], "--deaths is 16; must leave at least one of 16 ranks"),
        (["--ranks", "4", "1000000000"], "--ranks is 1,000,000,000"),
        (["--ranks", "20000", "--topology", "complete"], "--ranks is 20,000"),
        (["--rounds", "2000"], "rounds is 2,?000"),
        (["--pauses", "1e12"], "--pauses"),
        (["--gbit", "0"], "is '0'; must be a number above 0"),
        (["--latency-us", "-1"], "expected one argument|must be a number at least 0"),
    ],
)
def test_invalid_options_are_refused(words, line) -> None:
    with pytest.raises(UserError, match=line):
        run(["simulate", *words])


def test_simulation_matches_a_run(tmp_path) -> None:
    """The reference run comes from in-memory ranks with known speeds."""
    simulate_run(tmp_path / "run", num_ranks=4, slowness=[1, 1, 1.5, 1], end_s=40.0, jitter=0.3)
    recorded, *_ = imitate_run(open_run(tmp_path / "run"), seed=0)
    assert recorded.exchange.num_ranks == 4
    np.testing.assert_allclose(recorded.update_s, [0.1, 0.1, 0.15, 0.1], rtol=0.03)
    assert recorded.machine.update_spread == pytest.approx(0.3 / np.sqrt(3), rel=0.1)
    rows = {line[:28].strip(): line.split()[-3:] for line in compare(tmp_path / "run", seed=1)}
    for name in ("updates a second", "effective step", "message age (updates)", "averaged an update"):
        real, simulated = map(float, rows[name][:2])
        assert simulated == pytest.approx(real, rel=0.1), name


def test_run_without_exchange_cannot_be_compared(tmp_path) -> None:
    make_run(tmp_path / "run", settings={"gossip.method": "none"})
    with pytest.raises(ResultsError, match="send each other no messages"):
        imitate_run(open_run(tmp_path / "run"), seed=0)
