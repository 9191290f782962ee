"""Energy in reports: readings added up over sources, nodes and restarts."""

import json

import numpy as np
import pytest
from support.runs import make_run, shrink

pytest.importorskip("matplotlib", reason="not installed; `pip install galampi[report]` brings it")

from galampi.analysis.figures.drawing import Canvas
from galampi.analysis.figures.run_figures import run_figures
from galampi.analysis.report import report
from galampi.analysis.summary import RunReport
from galampi.results.writer import Position, RankWriter, Restart


def energy_of(out):
    """Report a run and return the energy figures of its summary."""
    report([out])
    return json.loads((out / "report" / "summary.json").read_text())["jobs"][0]["runs"][0]["energy"]


@pytest.mark.more
@pytest.mark.parametrize("host", ["node-1", "node-2"])
def test_nodes_and_restarts_are_added_up(no_pictures, tmp_path, host):
    energy = {0: {"package-0": 3.6e6}, 1: {"package-0": 7.2e6}}
    out = make_run(tmp_path / "run", energy_j=energy, unread="GPU-1: Not Supported", sketches=False)
    found = energy_of(out)
    assert found["kwh"] == pytest.approx(3.0)
    assert found["reason"] == "node-1: GPU-1: Not Supported; node-1: GPU-1: Not Supported"
    # The job is killed 10 s after a checkpoint. The first reading after the restart exceeds the last one before it.
    with RankWriter(
        out / "rank-0000.h5",
        rank=0,
        attributes={"hostname": host, "energy_unread": ""},
        resume_at=Position(100, 100, 0),
        restart=Restart(update=100, time_s=10.0, reason="test", weights_restarted=True),
    ) as writer:
        writer.write_energy(10.0, host, {"package-0": 0.0})
        writer.write_energy(15.0, host, {"package-0": 10.8e6})
    found = energy_of(out)
    assert found["kwh"] == pytest.approx(1 + 3 + 2)
    assert found["covered_s"] == 15
    kwh = [(source["host"], source["kwh"]) for source in found["sources"]]
    of_first = [("node-1", 4.0)] if host == "node-1" else [("node-1", 1.0), ("node-2", 3.0)]
    assert kwh == [*of_first, ("node-1", 2.0)]
    # Job time went back to the checkpoint, so energy used between checkpoint and kill counts at the checkpoint's time.
    energy = RunReport(out).energy
    times = [time_s.tolist() for _, _, time_s, _ in energy.series]
    of_first = [[0, 10, 10, 10, 15]] if host == "node-1" else [[0, 10, 10], [10, 15]]
    assert times == [*of_first, [0, 10, 20]]
    *_, figure = run_figures(RunReport(out))
    figure.draw_on(axes := Canvas().add_subplot())
    drawn = axes.lines[0].get_ydata()
    assert (np.diff(drawn) >= 0).all() and drawn[-1] == pytest.approx(found["kwh"])


def test_lost_energy_source_does_not_shorten_the_others(no_pictures, tmp_path):
    energy = {0: {"package-0": 7.2e6, "package-0/dram": 3.6e6}}
    found = energy_of(make_run(tmp_path / "run", energy_j=energy, unread="", lost_after={"package-0/dram": 100}))
    assert found["covered_s"] == 20
    assert found["kwh"] == pytest.approx(2.5)
    assert found["kwh_per_million_env_steps"] == pytest.approx(2.5 / (2 * 80 * 200 / 1e6))
    assert found["reason"] == "node-1: package-0/dram: no reading after 10 s"


def test_energy_source_of_an_earlier_start_is_not_reported_as_lost(no_pictures, tmp_path):
    out = make_run(tmp_path / "run", energy_j={0: {"GPU-a": 3.6e6}}, unread="", sketches=False)
    with RankWriter(
        out / "rank-0000.h5",
        rank=0,
        resume_at=Position(200, 200, 0),
        restart=Restart(update=200, time_s=20.0, reason="test", weights_restarted=False),
    ) as writer:
        for time_s, joules in ((20.0, 0.0), (25.0, 3.6e6)):
            writer.write_energy(time_s, "node-1", {"GPU-b": joules})
    found = energy_of(out)
    assert (found["kwh"], found["covered_s"], found["reason"]) == (pytest.approx(2.0), 25, None)


def test_energy_is_unknown_before_the_first_reading(no_pictures, tmp_path):
    found = energy_of(make_run(tmp_path / "run", num_updates=30, unread=""))
    assert (found["kwh"], found["covered_s"], found["reason"]) == (None, None, "node-1: no reading yet")


@pytest.mark.more
def test_ranks_that_have_left_count_in_all_sums(no_pictures, tmp_path):
    energy = {0: {"package-0": 3.6e6}, 2: {"package-0": 7.2e6}}
    out = make_run(tmp_path / "run", num_ranks=4, num_updates=100, energy_j=energy, unread="")
    before = RunReport(out).summary()
    shrink(out, 2)
    report([out])
    job = json.loads((out / "report" / "summary.json").read_text())["jobs"][0]
    (after,) = job["runs"]
    assert job["num_ranks"] == 2
    for key in ("env_steps", "env_steps_per_s", "num_updates", "num_episodes", "final_return", "messages", "energy"):
        assert after[key] == before[key]
    assert after["env_steps"] == 4 * 80 * 100
    assert after["energy"]["kwh"] == pytest.approx(3.0)
    assert RunReport(out).distance.to_mean.shape == (10, 2)
    assert "2 more ranks left when the run was resumed" in (out / "report" / "index.html").read_text()
