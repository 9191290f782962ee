"""Reports that follow runs while they are trained."""

import json
import shutil
from contextlib import ExitStack

import pytest
from support.runs import make_run

pytest.importorskip("matplotlib", reason="not installed; `pip install galampi[report]` brings it")

from galampi.analysis.report import follow
from galampi.errors import ResultsError, UserError
from galampi.results.file_lock import exclusive_writer
from galampi.results.job_file import JobFile


def test_a_followed_run_is_reported_until_it_is_finished(no_pictures, tmp_path, monkeypatch, capsys) -> None:
    run = make_run(tmp_path / "run", status="running")
    pages = []

    def sleep(seconds: float) -> None:
        pages.append((tmp_path / "page/index.html").read_text())
        if len(pages) == 2:
            JobFile.set_status(run, "finished")

    monkeypatch.setattr("time.sleep", sleep)
    printed = follow([run], tmp_path / "page")
    assert len(pages) == len(capsys.readouterr().out.splitlines()) == 2
    assert all('http-equiv="refresh" content="30"' in page for page in pages)
    assert 'http-equiv="refresh"' not in (tmp_path / "page/index.html").read_text()
    assert printed.endswith(str(tmp_path / "page/index.html"))


def test_follow_includes_runs_that_begin_later(no_pictures, tmp_path, monkeypatch) -> None:
    runs = [tmp_path / "1", tmp_path / "2"]
    make_run(runs[0], num_updates=20)
    sleeps = []

    def sleep(seconds: float) -> None:
        sleeps.append(seconds)
        if len(sleeps) == 2:
            make_run(runs[1], num_updates=20, settings={"seed": "2"})

    monkeypatch.setattr("time.sleep", sleep)
    printed = follow(runs[:1], tmp_path / "page", to_come=runs[1:])
    assert len(sleeps) == 2
    assert json.loads((tmp_path / "page/summary.json").read_text())["jobs"][0]["seeds"] == [1, 2]
    assert 'http-equiv="refresh"' not in (tmp_path / "page/index.html").read_text()
    assert printed.endswith(str(tmp_path / "page/index.html"))


def test_follow_keeps_the_folder_of_the_report(no_pictures, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    run = make_run(tmp_path / "1", num_updates=20)
    monkeypatch.setattr("time.sleep", lambda seconds: make_run(tmp_path / "2", num_updates=20, settings={"seed": "2"}))
    follow([run], None, to_come=[tmp_path / "2"])
    assert capsys.readouterr().out.splitlines()[0].endswith("wrote report/index.html")
    assert not (run / "report").exists()


def test_follow_waits_for_the_first_update(no_pictures, tmp_path, monkeypatch, capsys) -> None:
    run = make_run(tmp_path / "run", num_updates=0, status="running")
    now_s = [1000.0]

    def sleep(seconds: float) -> None:
        now_s[0] += seconds
        if now_s[0] > 1300:
            shutil.rmtree(run)
            make_run(run, num_updates=20)

    monkeypatch.setattr("time.monotonic", lambda: now_s[0])
    monkeypatch.setattr("time.sleep", sleep)
    assert follow([run], tmp_path / "page").endswith("index.html")
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 11 and all(line.endswith("no update yet") for line in lines)


def test_follow_raises_if_a_run_is_unreadable_for_a_minute(no_pictures, tmp_path, monkeypatch) -> None:
    run = make_run(tmp_path / "run", status="running")
    (run / "rank-0001.h5").write_bytes(b"not HDF5")
    now_s = [1000.0]
    monkeypatch.setattr("time.monotonic", lambda: now_s[0])
    monkeypatch.setattr("time.sleep", lambda seconds: now_s.__setitem__(0, now_s[0] + seconds))
    with pytest.raises(ResultsError, match=r"rank-0001\.h5"):
        follow([run], tmp_path / "page")
    assert now_s[0] == 1060.0


def test_interrupted_follow_keeps_the_page(no_pictures, tmp_path, monkeypatch) -> None:
    run = make_run(tmp_path / "run", status="running")

    def leave(seconds: float) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("time.sleep", leave)
    assert follow([run], tmp_path / "page") == "interrupted; the page remains as last written"
    assert (tmp_path / "page/index.html").exists()


def test_follow_ignores_passing_errors_after_the_first_report(no_pictures, tmp_path, monkeypatch) -> None:
    """Another report may briefly lock the same page. The same error before the first report is raised."""
    run = make_run(tmp_path / "run", status="running")
    sleeps = []
    (tmp_path / "page").mkdir()
    with ExitStack() as other:

        def sleep(seconds: float) -> None:
            sleeps.append(seconds)
            if len(sleeps) == 1:
                other.enter_context(exclusive_writer(tmp_path / "page"))
            elif len(sleeps) == 2:
                other.close()
                JobFile.set_status(run, "finished")

        monkeypatch.setattr("time.sleep", sleep)
        with pytest.raises(UserError, match="is being written"), exclusive_writer(tmp_path / "page"):
            follow([run], tmp_path / "page")
        assert not sleeps
        assert follow([run], tmp_path / "page")
        assert len(sleeps) == 2
