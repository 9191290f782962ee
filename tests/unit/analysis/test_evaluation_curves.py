"""Evaluations during training in the report, `watch` and `mirror`."""

import io
import json
import re

import pytest
from rich.console import Console
from support.runs import make_run

from galampi import cli
from galampi.analysis.watch.state import RunView, WatchedRuns
from galampi.analysis.watch.terminal import picture, runs_picture
from galampi.results import open_run
from galampi.results.schema import EvaluationRow
from galampi.results.writer import Position, RankWriter, Restart


def resume(out, update, *evaluated):
    """Resume rank 0 after an update, and record evaluations of earlier ones."""
    restart = Restart(update=update, time_s=update / 10, reason="test", weights_restarted=True)
    with RankWriter(out / "rank-0000.h5", rank=0, resume_at=Position(update, update, 0), restart=restart) as writer:
        for each in evaluated:
            writer.write_evaluation(EvaluationRow(each, 80 * each, 160 * each, each / 10, 7.0 * each, 1.0, 9.0, 10))


@pytest.fixture
def out(tmp_path):
    out = make_run(tmp_path / "run", num_updates=40, sketches=False)
    resume(out, 40, 10, 30)
    return out


@pytest.mark.more
def test_resume_takes_back_later_evaluations(out) -> None:
    resume(out, 20)
    assert open_run(out).to_pandas("evaluations")["update"].tolist() == [10]


@pytest.mark.more
def test_report_shows_returns_and_evaluations_first(out) -> None:
    assert cli.run(["report", str(out)]) == 0
    page = (out / "report/index.html").read_text()
    assert re.findall('<figure id="(.*?)"', page)[:4] == ["return-steps", "evaluations", "return-time", "job1-phases"]
    sections = ["Where the time goes", "Health of the learner", "Exchange between ranks"]
    assert re.findall("class=section>(.*?)<", page) == sections
    assert "<th>step</th>" in page and "full games" not in page
    (run,) = json.loads((out / "report/summary.json").read_text())["jobs"][0]["runs"]
    assert run["evaluation_curve"]["mean_return"] == [70, 210]


def test_watch_shows_the_newest_evaluation(out) -> None:
    view, console = RunView(out), Console(file=io.StringIO(), width=100)
    assert "evaluation 210.0 at 4,800" in view.line()
    console.print(picture(view, 100, 24), runs_picture(WatchedRuns([out, out.parent / "later"]), 100, 24))
    assert console.file.getvalue().count("210.0") == 2


@pytest.mark.more
def test_mirror_sends_each_evaluation_once_also_if_it_ends_late(out, tmp_path) -> None:
    events = pytest.importorskip("tensorboardX.proto.event_pb2", reason="`pip install galampi[export]` brings it")
    from galampi.analysis.mirror.tensorboard import _read_events

    for late in ((35,), ()):
        assert cli.run(["export", str(out), "--tensorboard", str(tmp_path / "logs")]) == 0
        resume(out, 40, *late)
    files = sorted((tmp_path / "logs/run/rank-0000").iterdir())
    found = [events.Event.FromString(event) for file in files for event, _ in _read_events(file)]
    values = [(e.step, v.simple_value) for e in found for v in e.summary.value if v.tag == "evaluations/mean_return"]
    assert values == [(800, 70), (2400, 210), (2800, 245)]
