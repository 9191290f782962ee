"""Views that `watch` builds from run files, tested without a terminal."""

import functools
import io
import math
import os
import re
import time

import h5py
import pytest
from rich.console import Console
from support.growing_runs import new_run
from support.runs import make_run, shrink

from galampi.analysis import polling
from galampi.analysis.watch import state as viewing
from galampi.analysis.watch import terminal
from galampi.analysis.watch.state import RunView, WatchedRuns
from galampi.analysis.watch.terminal import bars, picture, runs_picture, watch
from galampi.errors import ResultsError
from galampi.results.job_file import JobFile
from galampi.results.parameter_sketch import Sketch
from galampi.results.schema import UpdateRow
from galampi.results.writer import Position, RankWriter, Restart


def drawn(view: RunView, width: int, height: int) -> list[str]:
    console = Console(file=io.StringIO(), width=width, height=height, force_terminal=False, legacy_windows=False)
    console.print(picture(view, width, height))
    return console.file.getvalue().splitlines()  # type: ignore[attr-defined]


@pytest.fixture(scope="module")
def running_on(tmp_path_factory):
    @functools.cache
    def made(num_ranks: int):
        run = tmp_path_factory.mktemp("run")
        return make_run(run, num_ranks=num_ranks, num_updates=20, status="running", sketches=False)

    return made


@pytest.fixture(scope="module")
def thirty(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    return [make_run(folder / f"run-{n}", num_updates=3, num_ranks=1, sketches=False) for n in range(30)]


@pytest.fixture
def running(tmp_path):
    return make_run(tmp_path / "run", status="running", settings={"total_env_steps": "64000"})


def test_view_has_the_numbers_of_the_files(running):
    view = RunView(running)
    assert view.env_steps == 32_000
    assert view.env_steps_per_s == pytest.approx(1600)
    assert view.left_s == pytest.approx(20)
    assert view.silent == {}
    rank = view.ranks[1]
    assert (rank.hostname, rank.weight) == ("node-1", 0.5)
    assert rank.message_age_s == pytest.approx((0.09 + 199 * 0.1) / 200)
    # The last twentieth holds the returns 190 to 200.
    assert rank.mean_return == pytest.approx(195, abs=0.5)
    assert 0.001 < rank.distance < 0.01
    line = view.line()
    assert "running  32,000 / 64,000 steps  1,600 steps/s  return 195" in line
    assert "left 20 s" in line
    assert view.effective_step == pytest.approx(0.9)
    assert "step 0.90" in line
    assert "effective step 0.90" in drawn(view, 100, 24)[0]


@pytest.mark.more
@pytest.mark.parametrize(("width", "height"), [(80, 24), (60, 15), (200, 60), (40, 12)])
@pytest.mark.parametrize(("num_ranks", "num_silent"), [(1, 0), (2, 0), (2, 1), (40, 0), (40, 30)])
def test_the_picture_fits_the_terminal(running_on, width, height, num_ranks, num_silent):
    view = RunView(running_on(num_ranks))
    view.silent = {rank: f"rank {rank} silent for 35 s" for rank in range(num_silent)}
    lines = drawn(view, width, height)
    assert len(lines) <= height
    assert max(len(line) for line in lines) <= width
    text = "\n".join(lines)
    assert "made" in lines[0]
    assert "q leaves" in lines[-1]
    assert "distance" in text
    # Only the first line and the curve's title may be truncated.
    assert sum("\u2026" in line for line in lines) <= 2
    assert ("silent" in text) == (num_silent > 0)
    if num_ranks == 40 and height < 60:
        assert re.search(r"\+[23]\d", text)


def test_rank_without_new_rows_is_named_as_silent(tmp_path):
    run = make_run(tmp_path / "run", num_updates=400, status="running")
    (run / "rank-0001.h5").unlink()
    make_run(tmp_path / "short", num_updates=50, status="running")
    (tmp_path / "short" / "rank-0001.h5").rename(run / "rank-0001.h5")
    view = RunView(run)
    assert list(view.silent) == [1]
    assert view.silent[1] == "rank 1 on node-1 silent for 35 s"
    # The silent rank's earlier speed is not counted.
    assert view.env_steps_per_s == pytest.approx(800)
    lines = drawn(view, 80, 24)
    assert any("rank 1 on node-1 silent for 35 s" in line for line in lines)
    assert "silent for 35 s" in view.line()


def test_ranks_whose_files_do_not_change_are_silent(running):
    old = time.time() - 100
    for path in running.glob("rank-*.h5"):
        os.utime(path, (old, old))
    assert list(RunView(running).silent) == [0, 1]
    assert RunView(running).left_s is None


def test_a_finished_run_is_not_silent(tmp_path):
    run = make_run(tmp_path / "run", num_updates=20)
    for path in run.glob("rank-*.h5"):
        os.utime(path, (0, 0))
    assert RunView(run).silent == {}


def test_rank_without_a_file_has_no_values(running):
    (running / "rank-0001.h5").unlink()
    view = RunView(running)
    assert view.ranks[1].time_s is None
    assert view.env_steps == 16_000
    assert math.isnan(view.ranks[1].mean_return)
    drawn(view, 80, 24)


def test_watch_reads_new_rows_only_until_a_resume(tmp_path):
    run = make_run(tmp_path / "run", num_ranks=1, num_updates=50, status="running")
    view = RunView(run)
    assert len(view.ranks[0].episodes["return"]) == 50
    kept = view.ranks[0].episodes["return"]
    view.poll()
    assert view.ranks[0].episodes["return"] is kept
    assert len(kept) == 50
    restart = Restart(update=20, time_s=2.0, reason="test", weights_restarted=True)
    RankWriter(
        run / "rank-0000.h5", rank=0, sketch=Sketch(64, 500), resume_at=Position(20, 20, 2), restart=restart
    ).close()
    view.poll()
    assert len(view.ranks[0].episodes["return"]) == 20
    assert view.env_steps == 1600


def test_markup_in_names_is_shown_as_text(tmp_path):
    hostile = "[bold]x[/bold] \x1b[31mred\x1b[2J\x07\u202e"
    settings = {"name": hostile.replace("/", "|")}
    view = RunView(make_run(tmp_path / "run", num_updates=20, settings=settings, hostname=hostile, status=hostile))
    text = "\n".join([*drawn(view, 200, 24), view.line()])
    for character in "\x1b\x07\u202e":
        assert character not in text
    assert r"[bold]x[|bold] \x1b[31mred\x1b[2J\x07\u202e" in text


def test_lines_without_a_terminal_end_with_the_run(tmp_path, capsys):
    watch([make_run(tmp_path / "run", num_updates=20)])
    assert capsys.readouterr().out.startswith("finished  3,200 / 250,000 steps  return ")


@pytest.fixture
def on_sleep(monkeypatch):
    """Return a list of callbacks; `watch` runs the next callback instead of sleeping."""
    callbacks = []
    monkeypatch.setattr(terminal.time, "sleep", lambda _: callbacks.pop(0)())
    return callbacks


def test_lines_go_on_while_a_run_may_be_resumed(tmp_path, capsys, on_sleep):
    run = make_run(tmp_path / "run", num_updates=20, status="stopped")
    on_sleep += [
        lambda: None,
        lambda: JobFile.set_status(run, "failed"),
        lambda: JobFile.set_status(run, "running"),
        lambda: JobFile.set_status(run, "finished"),
    ]
    watch([run])
    lines = capsys.readouterr().out.splitlines()
    # The second poll of the stopped run prints no line.
    assert [line.split()[0] for line in lines] == ["stopped", "failed", "running", "finished"]


def test_watch_keeps_the_last_view_while_files_are_unreadable(running, capsys, on_sleep):
    path = running / "rank-0001.h5"
    content = path.read_bytes()

    def finish():
        path.write_bytes(content)
        JobFile.set_status(running, "finished")

    on_sleep += [lambda: path.write_bytes(content[:1000]), lambda: None, finish]
    watch([running])
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["running", "finished"]


def test_watch_raises_if_files_are_unreadable_for_a_minute(running, monkeypatch, on_sleep):
    monkeypatch.setattr(polling, "GIVE_UP_AFTER_S", 0.0)
    path = running / "rank-0001.h5"
    on_sleep += [lambda: path.write_bytes(path.read_bytes()[:1000]), lambda: None]
    with pytest.raises(ResultsError, match=r"rank-0001\.h5: not an HDF5 file"):
        watch([running])


def test_watch_counts_ranks_that_have_left(tmp_path):
    run = make_run(tmp_path / "run", num_ranks=4, num_updates=20, status="running")
    view = RunView(run)
    before = view.env_steps, view.mean_return(), view.curve(10)
    shrink(run, 2)
    for each in (view, RunView(run)):
        each.poll()
        assert len(each.ranks) == 2
        assert (each.env_steps, each.mean_return(), each.curve(10)) == before
        assert each.env_steps_per_s == pytest.approx(1600)
        assert "+2" not in "\n".join(drawn(each, 80, 24))


def test_distance_is_unknown_while_a_rank_has_no_sketch(running):
    view = RunView(running)
    assert view.ranks[0].distance > 0
    with RankWriter(running / "new.h5", rank=1, sketch=Sketch(64, 500)) as writer:
        writer.flush()
    (running / "new.h5").rename(running / "rank-0001.h5")
    view.poll()
    assert all(math.isnan(rank.distance) for rank in view.ranks)


def test_a_rank_that_is_resumed_is_not_silent(tmp_path):
    run = make_run(tmp_path / "run", num_ranks=1, num_updates=20, status="running", sketches=False)
    os.utime(run / "rank-0000.h5", (0, 0))
    view = RunView(run)
    assert list(view.silent) == [0]
    restart = Restart(update=20, time_s=2.0, reason="test", weights_restarted=True)
    RankWriter(run / "rank-0000.h5", rank=0, resume_at=Position(20, 20, 0), restart=restart).close()
    view.poll()
    assert view.silent == {}


def test_no_run(tmp_path):
    with pytest.raises(ResultsError, match="no run here"):
        watch([tmp_path])


def test_truncated_file_is_reported_in_one_line(running):
    path = running / "rank-0001.h5"
    path.write_bytes(path.read_bytes()[:1000])
    with pytest.raises(ResultsError) as raised:
        watch([running])
    assert "\n" not in str(raised.value)


def test_bars_have_eighths_of_a_line():
    assert bars([0.0, 7.0, math.nan], 1) == ["\u2581\u2588 "]
    assert bars([1.0, math.inf, 16.0], 2) == ["  \u2588", "\u2581 \u2588"]


def test_several_runs_are_rows(tmp_path):
    for name, status in (("a", "finished"), ("b", "running"), ("c", "stopped")):
        make_run(tmp_path / name, status=status, num_updates=20, settings={"total_env_steps": "6400"}, sketches=False)
    runs = WatchedRuns([tmp_path / name for name in ("a", "b", "c", "d")])
    assert runs.status == "running"
    assert runs.line().startswith("4 runs: 1 finished, 1 running, 1 stopped, 1 missing  9,600 steps  1,600 steps/s")
    console = Console(file=io.StringIO(), width=80, height=24, force_terminal=False)
    console.print(runs_picture(runs, 80, 24))
    lines = console.file.getvalue().splitlines()
    # Unfinished runs come first.
    assert [line.split()[0] for line in lines[3:7]] == ["b", "c", "d", "a"]
    assert re.match(r"b +running +50% +1,600 +\S+ +2 s", lines[3])
    assert re.match(r"d +missing +- +- +- +-", lines[5])
    make_run(tmp_path / "d", status="finished", num_updates=20, sketches=False)
    runs.refresh()
    assert runs.states[tmp_path / "d"] == "finished"


def test_removed_run_becomes_unreadable_among_several(tmp_path, monkeypatch):
    monkeypatch.setattr(polling, "GIVE_UP_AFTER_S", 0.0)
    for name in ("a", "b"):
        make_run(tmp_path / name, status="running", num_updates=20, sketches=False)
    runs = WatchedRuns([tmp_path / "a", tmp_path / "b"])
    (tmp_path / "b").rename(tmp_path / "moved")
    runs.refresh()
    assert runs.line().startswith("2 runs: 1 running, 1 unreadable  6,400 steps  1,600 steps/s")
    (tmp_path / "moved").rename(tmp_path / "b")
    runs.refresh()
    assert runs.line().startswith("2 runs: 2 running")
    (tmp_path / "b").rename(tmp_path / "moved")
    JobFile.set_status(tmp_path / "a", "finished")
    runs.refresh()
    with pytest.raises(ResultsError, match="b"):
        runs.refresh()


@pytest.mark.more
@pytest.mark.parametrize("num_updates", [10, 20, 60])
def test_watch_reads_a_replaced_file_from_the_start(tmp_path, num_updates):
    run = make_run(tmp_path / "run", num_updates=20, status="running", slope=5)
    view = RunView(run)
    run.rename(tmp_path / "before")
    make_run(run, num_updates=num_updates, status="running", slope=1)
    for path in run.glob("rank-*.h5"):
        with h5py.File(path, "r+") as file:
            file["updates/time_s"][0] += 1e-6  # Two runs never have the same first update time.
    view.poll()
    assert view.ranks[0].episodes["return"].tolist() == RunView(run).ranks[0].episodes["return"].tolist()
    assert len(view.ranks[0].episodes["return"]) == num_updates


def test_watch_keeps_the_last_view_if_a_file_is_removed(tmp_path, monkeypatch):
    run = make_run(tmp_path / "run", num_updates=20, status="running")
    runs = WatchedRuns([run])
    opened = viewing.open_run

    def gone_when_opened(folder):
        found = opened(folder)
        assert all(rank.exists for rank in found.all_ranks)
        (run / "rank-0001.h5").rename(tmp_path / "gone")
        return found

    monkeypatch.setattr(viewing, "open_run", gone_when_opened)
    runs.refresh()
    assert runs.single.env_steps == 2 * 20 * 80


def test_infinite_returns_leave_a_gap(tmp_path):
    view = RunView(make_run(tmp_path / "run", num_updates=20, slope=math.inf))
    assert "return, mean of recent episodes" in "\n".join(drawn(view, 80, 24))


@pytest.mark.more
@pytest.mark.parametrize("width", [1, 8, 9, 10, 11])
def test_watch_fits_very_narrow_terminals(running, thirty, width):
    assert drawn(RunView(running), width, 12)
    console = Console(file=io.StringIO(), width=width, height=12, force_terminal=False)
    console.print(runs_picture(WatchedRuns(thirty), width, 12))
    assert console.file.getvalue()


@pytest.mark.more
@pytest.mark.parametrize(("width", "height"), [(80, 24), (60, 15), (200, 60), (40, 8)])
def test_the_picture_of_runs_fits_the_terminal(thirty, width, height):
    runs = WatchedRuns(thirty)
    console = Console(file=io.StringIO(), width=width, height=height, force_terminal=False)
    console.print(runs_picture(runs, width, height))
    lines = console.file.getvalue().splitlines()
    assert len(lines) <= height
    assert max(map(len, lines)) <= width
    assert runs.status == "finished"


def test_watch_is_refused_if_no_run_has_begun(tmp_path):
    with pytest.raises(ResultsError, match="no run here yet, nor in the 1 others"):
        watch([tmp_path / "a", tmp_path / "b"])


def test_time_left_is_limited_by_max_time(tmp_path):
    settings = {"total_env_steps": str(10**9), "max_time_s": "30"}
    make_run(tmp_path / "run", status="running", num_updates=100, settings=settings, sketches=False)
    assert viewing.RunView(tmp_path / "run").left_s == pytest.approx(20.0, abs=0.2)


def test_effective_step_counts_only_the_updates_since_a_resume(tmp_path):
    def write(writer, updates):
        for update in updates:
            own = {"update": update, "time_s": update, "weight": 1, "moved": update - updates[0] + 1}
            writer.write_update(UpdateRow(**dict.fromkeys(UpdateRow.__annotations__, 0) | own))
        writer.close()

    run = new_run(tmp_path / "run")
    write(RankWriter(run / "rank-0000.h5", rank=0), range(1, 11))
    restart = Restart(update=10, time_s=10.0, reason="test", weights_restarted=True)
    write(RankWriter(run / "rank-0000.h5", rank=0, resume_at=Position(10, 0, 0), restart=restart), range(11, 31))
    assert RunView(run).effective_step == 1
