"""The recorded exchange, and the bound on the consensus distance."""

import h5py
import numpy as np
import pytest
from support.runs import make_run
from support.simulated_exchange import NUM_PARAMETERS, simulate, write_rank

from galampi.analysis import consensus_bound
from galampi.analysis.consensus_bound import Bound, bound, constants, read_exchange
from galampi.errors import ResultsError
from galampi.job import dump_job, parse_job
from galampi.results import open_run
from galampi.results.job_file import JobFile

SPEEDS = {2: [1, 1], 3: [1, 1.3, 4], 5: [1, 1.1, 1.2, 1.3, 20]}
METHODS = [{}, {"gossip.method": "gala"}, {"gossip.topology": "complete"}, {"gossip.topology": "ring"}]


def assert_parameters(exchange, simulated):
    """Replay the recorded exchange and compare the result with each rank's simulated parameters."""
    assert len(exchange.updates) == sum(len(steps) for steps in simulated.steps)
    z = {-1: simulated.start.astype(np.float64)}
    for update, (rank, number) in enumerate(exchange.updates):
        step = simulated.steps[rank][number - 1]
        assert exchange.step_norm[update] == pytest.approx(np.linalg.norm(step))
        origins = exchange.origins(rank, number)
        assert sum(share for _, share in origins) == pytest.approx(1)
        z[update] = step + sum(share * z[origin] for origin, share in origins)
    for rank, number in exchange.updates:
        measured = sum(share * z[origin] for origin, share in exchange.measured_origins(rank, number))
        np.testing.assert_allclose(measured, simulated.states[rank][number - 1], rtol=1e-5, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("settings", METHODS)
@pytest.mark.parametrize("num_ranks", SPEEDS)
@pytest.mark.parametrize("kind", ["random", "apart"])
def test_recorded_exchange_gives_the_parameters_and_a_bound_that_holds(tmp_path, settings, num_ranks, kind):
    simulated = simulate(tmp_path, num_ranks=num_ranks, slowness=SPEEDS[num_ranks], settings=settings, kind=kind)
    run = open_run(tmp_path)
    if kind == "random":
        exchange = read_exchange(run, parse_job(run.job_toml, "test"))
        assert_parameters(exchange, simulated)
        assert sum(map(len, exchange.messages.values())) > len(exchange.updates) / 10
    distance = run.consensus_distance()
    found = bound(run, parse_job(run.job_toml, "test"), distance)
    assert isinstance(found, Bound)
    assert len(found.moments) > 20
    stacked = np.linalg.norm(distance.to_mean[found.moments], axis=1)
    assert (stacked <= found.sharp * (1 + 1e-5)).all()
    assert (found.sharp <= found.values * (1 + 1e-5)).all()
    # Under Algorithm 1, parameters sent before an averaging enter with the opposite sign, so steps cancel.
    if kind == "apart" and num_ranks == 2 and "gossip.method" not in settings:
        # Two ranks that always step in opposite directions are as far apart as steps of that norm can take them.
        np.testing.assert_allclose(stacked, found.sharp, rtol=1e-3)
    # The bound is not trivially loose.
    assert (stacked > 0.1 * found.sharp).mean() > 0.5


def test_constants_cover_the_decay_and_are_tight():
    norms = 0.7 * 0.9 ** np.arange(1, 100)
    alpha, beta = constants(norms)
    assert (alpha * beta ** np.arange(1, 100) >= norms * (1 - 1e-9)).all()
    assert alpha * beta / (1 - beta) == pytest.approx(0.7 * 0.9 / 0.1, rel=0.02)


def test_bound_equals_the_sum_in_the_proposition(tmp_path):
    simulate(tmp_path, num_ranks=3, slowness=SPEEDS[3])
    run = open_run(tmp_path)
    job, distance = parse_job(run.job_toml, "test"), run.consensus_distance()
    found, exchange = bound(run, job, distance), read_exchange(run, job)
    assert isinstance(found, Bound)
    for moment, value in zip(found.moments, found.values, strict=True):
        k = max(exchange.places[rank, int(update)] for rank, update in enumerate(distance.updates[moment]))
        total = sum(found.beta ** (k + 1 - s) * exchange.step_norm[s] for s in range(k + 1))
        assert value == pytest.approx(found.alpha * total, rel=1e-9)


@pytest.mark.parametrize("method", ["push-sum", "gala"])
def test_bound_of_a_running_job_ends_where_a_file_ends(tmp_path, method):
    settings = {"gossip.method": method}
    simulate(tmp_path, num_ranks=3, slowness=SPEEDS[3], num_rows_missing=[0, 30, 0], settings=settings)
    run = open_run(tmp_path)
    found = bound(run, parse_job(run.job_toml, "test"), run.consensus_distance())
    assert isinstance(found, Bound)
    assert len(found.moments) > 10


def test_run_whose_step_norms_were_not_all_recorded_has_no_bound(tmp_path):
    simulate(tmp_path, num_ranks=2, slowness=[1, 1.3])
    with h5py.File(tmp_path / "rank-0001.h5", "r+") as file:
        file["updates/step_norm"][3] = np.nan
    run = open_run(tmp_path)
    found = bound(run, parse_job(run.job_toml, "test"), run.consensus_distance())
    assert found == "an earlier version of galampi did not record all messages and steps"


def write_rows(out, rank, rows):
    """Write a rank file from rows of (time, messages); a message is (sender, sender's update, share)."""
    constant = {"step_norm": 1.0, "grad_norm": 1.0, "weight": 0.5, "skipped": 0, "message_age_s": 0.0}
    constant |= {"step_scale": 1.0, "step_weight": 1.0, "moved": 1.0}
    made = [
        {**constant, "time_s": time_s, "sent": update, "received": update, "averaged": averaged}
        for update, (time_s, averaged) in enumerate(rows, 1)
    ]
    write_rank(out / f"rank-{rank:04d}.h5", rank, made, np.zeros((len(made), NUM_PARAMETERS)), out_peers=[1 - rank])


def test_bound_holds_if_clocks_differ(tmp_path):
    simulate(tmp_path, num_ranks=3, slowness=SPEEDS[3])
    with h5py.File(tmp_path / "rank-0001.h5", "r+") as file:
        for table in ("updates", "sketch"):
            file[table]["time_s"][:] += 0.06
    run = open_run(tmp_path)
    distance = run.consensus_distance()
    found = bound(run, parse_job(run.job_toml, "test"), distance)
    assert isinstance(found, Bound)
    stacked = np.linalg.norm(distance.to_mean[found.moments], axis=1)
    assert (stacked <= found.sharp * (1 + 1e-5)).all()
    assert (found.sharp <= found.values * (1 + 1e-5)).all()


def test_bound_is_zero_for_equal_ranks(tmp_path):
    job = parse_job("", "test", {"gossip.method": "gala"})
    JobFile.create(tmp_path, {"job_toml": dump_job(job)}, 2)
    # Each rank averages the other's message after its first update, and no message after its second.
    write_rows(tmp_path, 0, [(1.0, [(1, 1, 0.5)]), (1.5, [])])
    write_rows(tmp_path, 1, [(1.001, [(0, 1, 0.5)]), (1.501, [])])
    run = open_run(tmp_path)
    found = bound(run, job, run.consensus_distance())
    assert isinstance(found, Bound)
    # Each of the two steps has norm 1 and puts both ranks 1/2 away from their mean.
    np.testing.assert_allclose(found.sharp, [0, 2 * np.sqrt(0.5)])
    assert (found.sharp <= found.values * (1 + 1e-9)).all()


def test_ranks_equal_at_every_moment_have_no_bound(tmp_path):
    job = parse_job("", "test", {"gossip.method": "gala"})
    JobFile.create(tmp_path, {"job_toml": dump_job(job)}, 2)
    write_rows(tmp_path, 0, [(1.0, [(1, 1, 0.5)])])
    write_rows(tmp_path, 1, [(1.001, [(0, 1, 0.5)])])
    run = open_run(tmp_path)
    found = bound(run, job, run.consensus_distance())
    assert isinstance(found, str)
    assert "every measured distance" in found


@pytest.mark.slow
@pytest.mark.parametrize("part", [0.3, 0.001])
def test_bound_of_a_slow_exchange_has_fewer_moments(tmp_path, monkeypatch, part):
    simulate(tmp_path, num_ranks=5, slowness=SPEEDS[5], settings={"gossip.topology": "ring"}, end_s=20.0)
    run = open_run(tmp_path)
    job, distance = parse_job(run.job_toml, "test"), run.consensus_distance()
    whole = bound(run, job, distance)
    assert isinstance(whole, Bound)
    num_updates = sum(rank.updates.num_rows for rank in run.ranks)
    monkeypatch.setattr(consensus_bound, "_MAX_VISITED", int(part * num_updates * len(whole.moments) / 2))
    found = bound(run, job, distance)
    if part < 0.01:
        assert isinstance(found, str)
        assert "messages mix so slowly" in found
        return
    assert isinstance(found, Bound)
    assert 3 < len(found.moments) < len(whole.moments)
    assert set(found.moments) < set(whole.moments)
    assert found.moments[-1] == whole.moments[-1]
    assert (np.diff(found.moments) > 0).all()
    assert found.moments[0] < 0.3 * len(distance.at)
    np.testing.assert_allclose(found.sharp, whole.sharp[np.searchsorted(whole.moments, found.moments)])


@pytest.mark.more
@pytest.mark.parametrize("slowness", [[1, 1, 1], SPEEDS[3]])
def test_all_peers_at_each_update(tmp_path, slowness):
    simulated = simulate(tmp_path, num_ranks=3, slowness=slowness, settings={"gossip.peers": "all"})
    run = open_run(tmp_path)
    exchange = read_exchange(run, parse_job(run.job_toml, "test"))
    assert_parameters(exchange, simulated)
    assert max(map(len, exchange.messages.values())) == 2


def test_bound_after_a_restart_skips_moments_that_depend_on_it(tmp_path):
    simulate(tmp_path, num_ranks=2, slowness=[1, 1.3], restart_at=60)
    run = open_run(tmp_path)
    distance = run.consensus_distance()
    found = bound(run, parse_job(run.job_toml, "test"), distance)
    assert isinstance(found, Bound)
    first = distance.updates[found.moments[0]]
    assert (first > 70).all()
    assert (first < 130).all()
    stacked = np.linalg.norm(distance.to_mean[found.moments], axis=1)
    assert (stacked <= found.sharp * (1 + 1e-5)).all()


@pytest.mark.more
@pytest.mark.parametrize("method", ["push-sum", "gala"])
def test_exchange_begins_after_the_last_restart(tmp_path, method):
    settings = {"gossip.method": method}
    simulate(tmp_path, num_ranks=3, slowness=SPEEDS[3], settings=settings, restart_at=6, is_drained=True, end_s=6.0)
    run = open_run(tmp_path)
    exchange = read_exchange(run, parse_job(run.job_toml, "test"))
    assert len(exchange.updates) == sum(rank.updates.num_rows - rank.restarts["update"][-1] for rank in run.ranks)
    num_averaged = sum(sum(rank.messages["update"] > rank.restarts["update"][-1]) for rank in run.ranks)
    assert sum(map(len, exchange.messages.values())) == num_averaged > 0


def test_run_of_an_earlier_version_has_no_bound(tmp_path):
    simulate(tmp_path, num_ranks=2, slowness=[1, 1.3], end_s=3.0)
    for path in tmp_path.glob("rank-*.h5"):
        with h5py.File(path, "r+") as file:
            del file["messages"]
    run = open_run(tmp_path)
    found = bound(run, parse_job(run.job_toml, "test"), run.consensus_distance())
    assert found == "an earlier version of galampi did not record all messages and steps"


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"gossip.method": "none"}, "gossip.method is none"),
        ({"gossip.method": "allreduce"}, "gossip.method is allreduce"),
        ({"record.every_updates": 2}, "record.every_updates is not 1"),
    ],
)
def test_no_bound_has_a_reason(tmp_path, settings, reason):
    run = open_run(make_run(tmp_path, settings=settings, num_updates=10))
    found = bound(run, parse_job(run.job_toml, "test"), run.consensus_distance())
    assert isinstance(found, str)
    assert reason in found


def test_run_with_too_many_updates_has_no_bound(tmp_path, monkeypatch):
    simulate(tmp_path, num_ranks=2, slowness=[1, 1.3], end_s=3.0)
    run = open_run(tmp_path)
    job = parse_job(run.job_toml, "test")
    num_updates = sum(rank.updates.num_rows for rank in run.ranks)
    monkeypatch.setattr(consensus_bound, "_MAX_UPDATES", num_updates)
    assert read_exchange(run, job).updates
    monkeypatch.setattr(consensus_bound, "_MAX_UPDATES", num_updates - 1)
    with pytest.raises(ResultsError, match=f"{num_updates} rounds; the limit for the bound is {num_updates - 1}"):
        read_exchange(run, job)
