"""The bytes that the ranks have sent, in reports and in experiments."""

import h5py
import numpy as np
import pytest

pytest.importorskip("matplotlib")

from matplotlib.figure import Figure
from support.runs import make_run

from galampi import cli, curve
from galampi.analysis import report
from galampi.analysis.experiments.run_record import write_checksums, write_run_record
from galampi.analysis.figures.learning_curves import bytes_figure
from galampi.analysis.summary import JobReport, RunReport
from galampi.errors import UserError

PLAN = """
claim = "a"
job = "made.toml"
num_ranks = 2
compared = "gossip.method"
baseline = "none"
statistic = "score"
seeds = [1]
settings.total_env_steps = 32_000
axes = { "gossip.method" = ["none", "push-sum", "gala"] }
"""
BYTES_PER_UPDATE = {"none": 0, "push-sum": 10_000, "gala": -1}
NOTE = "no curve against bytes for 1 run: earlier releases recorded none"


@pytest.fixture
def runs(tmp_path):
    """Return a run that sends nothing, one that sends 4 MB, and one of an earlier release."""
    return [
        make_run(tmp_path / name, settings={"gossip.method": name, "total_env_steps": "32000"}, bytes_per_update=size)
        for name, size in BYTES_PER_UPDATE.items()
    ]


def assert_is_curve_of_push_sum(axes) -> None:
    (line,), labels = axes.get_legend_handles_labels()
    assert (labels, axes.get_xscale(), axes.get_xlabel()) == (["push-sum"], "log", "MB sent by all ranks")
    assert line.get_xdata()[-1] == pytest.approx(4)
    # After 2 MB each rank has made 100 updates, and the return counts the updates, with the lag of its mean.
    assert 70 < np.interp(2, *line.get_data()) < 100


@pytest.mark.more
def test_report_draws_the_runs_that_have_sent_bytes(runs, tmp_path, monkeypatch) -> None:
    jobs = [JobReport(run.name, run.name, [RunReport(run)]) for run in runs]
    bytes_figure(jobs).draw_on(axes := Figure().subplots())
    assert_is_curve_of_push_sum(axes)
    assert bytes_figure(jobs[::2]) is None
    monkeypatch.setattr(Figure, "savefig", lambda *_, **__: None)
    assert NOTE in report.report(runs[1:], tmp_path / "report", pdf=True).splitlines()
    assert (tmp_path / "report/figures/return-bytes.pdf").exists()
    report.report(runs[1:2], tmp_path / "report")
    assert not list(tmp_path.glob("report/figures/*.pdf"))


def test_experiment_counts_and_draws_the_bytes(runs, tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "plan.toml").write_text(PLAN)
    (tmp_path / "made.toml").write_text('[environment]\nid = "CartPole-v1"')
    for run in runs:
        write_run_record(run, tmp_path / f"results/method-{run.name}_seed-1.h5", {"processor": "", "date": ""})
    write_checksums(tmp_path / "results")
    saved = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: saved.append(figure))
    assert cli.run(["experiment", str(tmp_path), "--picture", str(tmp_path / "a.svg")]) == 0
    printed = capsys.readouterr()
    assert [line.split()[-1] for line in printed.out.splitlines()[-4:]] == ["MB", "0.00", "4.0", "-"]
    assert printed.err == f"{NOTE}\n"
    assert_is_curve_of_push_sum(saved[0].axes[-1])


def test_curve_along_the_bytes(runs) -> None:
    by_bytes, by_steps = curve(runs[1], along="sent_bytes", num_moments=7), curve(runs[1], num_moments=7)
    np.testing.assert_allclose(by_bytes.at, by_steps.at * 10_000 / 80)
    np.testing.assert_allclose(by_bytes.iqm, by_steps.iqm)
    for run in runs[::2]:
        with pytest.raises(UserError, match=run.name):
            curve(run, along="sent_bytes")


@pytest.mark.parametrize("kind", ["default", "window", "earlier record"])
def test_experiment_draws_the_curve_of_the_report(runs, tmp_path, monkeypatch, kind) -> None:
    (tmp_path / "plan.toml").write_text(PLAN + "window = 100" * (kind == "window"))
    (tmp_path / "made.toml").write_text('[environment]\nid = "CartPole-v1"')
    for run in runs[:2]:
        write_run_record(run, path := tmp_path / f"results/method-{run.name}_seed-1.h5", {"processor": "", "date": ""})
    if kind == "earlier record":
        with h5py.File(path, "r+") as file:
            file.pop("recent_curve", None)
    write_checksums(tmp_path / "results")
    saved = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: saved.append(figure))
    assert cli.run(["experiment", str(tmp_path), "--picture", str(tmp_path / "a.svg")]) == 0
    of_report = JobReport("", "", [RunReport(runs[0])]).curve("env_steps").iqm[2::3]
    expected = of_report if kind == "default" else curve(runs[0], num_moments=100).iqm
    np.testing.assert_allclose(saved[0].axes[0].lines[0].get_ydata()[1::2], expected, rtol=1e-6)
