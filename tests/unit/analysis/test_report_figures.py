"""Contents of report figures, for synthetic runs."""

import h5py
import numpy as np
import pytest
from support.runs import make_run

pytest.importorskip("matplotlib", reason="not installed; `pip install galampi[report]` brings it")

import matplotlib.figure

from galampi.analysis.figures import drawing
from galampi.analysis.figures.drawing import Canvas, Figure, start_at_zero
from galampi.analysis.figures.learning_curves import PUBLISHED_RETURNS, number_figures, return_figure
from galampi.analysis.figures.run_figures import run_figures
from galampi.analysis.mean_returns import Episodes
from galampi.analysis.report import report
from galampi.analysis.summary import JobReport, RunReport


def figure(run, name):
    return next(figure for figure in run_figures(run) if figure.name == name)


def test_figures_keep_their_names_and_constant_columns_have_none(tmp_path):
    run = RunReport(make_run(tmp_path, energy_j={0: {"package-0": 3.6e6}}, unread=""))
    assert " ".join(figure.name for figure in run_figures(run)) == (
        "phases throughput policy-loss value-loss entropy grad-norm distance message-age messages energy"
    )


@pytest.mark.parametrize("method", ["allreduce", "push-sum"])
def test_distances_are_drawn_against_job_time(tmp_path, method):
    # 200 updates in 20 s.
    run = RunReport(make_run(tmp_path, settings={"gossip.method": method}))
    figure(run, "distance").draw_on(axes := Canvas().add_subplot())
    assert axes.get_xlabel() == "job time (s)"
    assert axes.lines[0].get_xdata()[-1] == pytest.approx(20, rel=0.01)


@pytest.mark.parametrize(("values", "begins_at_0"), [([0.5, 1.0], True), ([-0.5, 1.0], False), ([-2.0, -0.8], False)])
def test_axis_includes_negative_values(values, begins_at_0):
    axes = Canvas().add_subplot()
    axes.plot([0, 1], values)
    start_at_zero(axes)
    low, high = axes.get_ylim()
    assert (low == 0) == begins_at_0 and low <= min(values) < max(values) <= high


@pytest.mark.slow
def test_distances_of_zero_have_a_linear_axis(tmp_path):
    out = make_run(tmp_path, settings={"gossip.method": "allreduce"}, spread=0.0)
    report([out])
    run = RunReport(out)
    assert not run.distance.to_mean.any()
    distances = figure(run, "distance")
    assert "All distances are exactly 0, so the axis is linear." in distances.caption
    axes = Canvas().add_subplot()
    distances.draw_on(axes)
    assert axes.get_yscale() == "linear"


@pytest.mark.slow
def test_names_in_scripts_that_the_font_lacks(tmp_path):
    jobs = [{"name": "\u65e5\u672c"}, {"name": "\u0639"}]
    runs = [make_run(tmp_path / str(i), num_updates=30, settings=job) for i, job in enumerate(jobs)]
    report(runs, tmp_path / "out")
    assert "\u65e5\u672c" in (tmp_path / "out" / "index.html").read_text()


@pytest.mark.parametrize("method", ["none", "allreduce"])
def test_runs_without_gossip_have_no_figures_of_messages(no_pictures, tmp_path, method):
    out = make_run(tmp_path / "run", num_updates=30, settings={"gossip.method": method})
    report([out])
    names = {path.stem for path in (out / "report" / "figures").iterdir()}
    assert "job1-distance" in names
    assert not names & {"job1-weights", "job1-message-age", "job1-messages"}


@pytest.mark.parametrize("end", [2.5e6, 10e6, 25e6])
def test_published_curve_ends_with_the_figure_or_its_last_point(tmp_path, end):
    run = make_run(tmp_path / "run", settings={"environment.id": "ALE/Pong-v5"}, num_ranks=1, num_updates=40)
    with h5py.File(run / "rank-0000.h5", "r+") as file:
        file["updates/env_steps"][:] = np.linspace(5e4, end, 40)
    axes = Canvas().add_subplot()
    return_figure("x", [JobReport("made", "made", [RunReport(run)])], "env_steps").draw_on(axes)
    x, y = axes.lines[0].get_xdata(), axes.lines[0].get_ydata()
    assert x[0] == 1
    assert x[-1] == pytest.approx(min(end, 10e6) / 1e6)
    assert y[-1] == pytest.approx({2.5e6: (-16.3 - 1.0) / 2}.get(end, PUBLISHED_RETURNS["ALE/Pong-v5"][-1]))


def test_line_and_summary_follow_a_run_of_thirty_episodes(tmp_path):
    job = JobReport("made", "made", [run := RunReport(make_run(tmp_path, num_ranks=1, num_updates=30))])
    returns, summary = run.episodes.returns, job.summary()
    line = job.curve("env_steps").iqm
    assert line[np.isfinite(line)][0] == returns[0]
    assert line[-1] == summary["final_return"]["iqm"] == returns[-6:].mean()
    assert summary["final_return"]["iqm"] == returns[-6:].mean()


def test_number_of_the_info_that_never_changes_has_no_figure(tmp_path):
    run, moments = RunReport(make_run(tmp_path, num_updates=12)), np.arange(12.0)
    vars(run)["numbers"] = {"cells": Episodes(moments, moments, np.full(12, 7.0)), "drag": Episodes(*[moments] * 3)}
    assert [each.name for each in number_figures([JobReport("made", "made", [run])])] == ["info-drag"]


def test_messages_of_the_whole_run_are_counted(tmp_path):
    axes = Canvas().add_subplot()
    figure(RunReport(make_run(tmp_path, num_updates=12)), "messages").draw_on(axes)
    assert [text.get_text() for text in axes.get_legend().get_texts()] == ["sent (24)", "averaged (22)", "skipped (0)"]


def test_line_of_one_point_gets_a_marker(tmp_path):
    run = RunReport(make_run(tmp_path, num_updates=12))
    drawn = []

    def draw(axes):
        drawn.append(axes)
        axes.plot([1.0], [2.0])
        axes.plot([1.0, 2.0], [2.0, np.nan])
        axes.plot([1.0, 2.0], [2.0, 3.0])

    Figure("name", "title", "caption", "x", "y", draw).render("CartPole-v1")
    assert [line.get_marker() for line in drawn[0].lines] == ["o", "o", "None"]
    assert len(run.distance.times_s) == 1


def test_legend_has_names_that_begin_with_an_underscore() -> None:
    names = ["_x", "_", "_nolegend_", "y"]

    def draw(axes) -> None:
        for name in (*names, None):
            axes.plot([0, 1], label=name)

    drawing.Figure("", "", "", "", "", draw).draw_on(axes := matplotlib.figure.Figure().subplots())
    assert [text.get_text().lstrip("\N{ZERO WIDTH SPACE}") for text in axes.get_legend().get_texts()] == names
