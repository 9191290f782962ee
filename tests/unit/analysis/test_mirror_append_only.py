"""Mirroring to append-only destinations: every row once, one value at each env step."""

import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from support.growing_runs import new_run, resumed, write_episode, write_rows
from support.mirror_destinations import MlflowPlaces, WandbPlaces, import_mlflow, of
from support.mirror_destinations import places as places
from support.mirror_destinations import run as run
from support.mirror_destinations import wandb_places as wandb_places

from galampi.analysis.mirror import mlflow as mlflow_place
from galampi.analysis.mirror.command import mirror
from galampi.cli import run as run_command
from galampi.errors import UserError
from galampi.results import open_run
from galampi.results.job_file import JobFile
from galampi.results.writer import RankWriter

pytestmark = pytest.mark.more


def assert_shown(places, run: Path, name: str = "run/rank-0000", rank: int = 0) -> None:
    found = places.shown()[name].curves
    for tag in ("updates/policy_loss", "updates/weight", "updates/update", "episodes/return", "episodes/length"):
        assert found[tag] == of(run, tag, rank), tag
    assert found["evaluations/mean_return"] == of(run, "evaluations/mean_return", rank)


def test_new_rows_are_added(places, run) -> None:
    with places.open(run) as mirror:
        assert mirror.write_new() == "running"
        with RankWriter(run / "rank-0000.h5", rank=0) as writer:
            for updates in (range(1, 4), range(4, 4), range(4, 9)):
                write_rows(writer, updates, 0.5)
                mirror.write_new()
                assert_shown(places, run)
        assert mirror.num_events == 8 + 8 + 7
    assert "message_age_s" not in places.shown()["run/rank-0000"].settings


def test_later_episodes_with_the_same_env_steps_are_sent(places, run) -> None:
    """New episodes are not mistaken for episodes already sent at the same env step."""
    for updates in (range(1, 4), range(4, 6)):
        resume = (lambda: resumed(run, 3)) if updates[0] > 1 else (lambda: RankWriter(run / "rank-0000.h5", rank=0))
        with resume() as writer:
            write_rows(writer, updates, 0.5)
            for _ in range(2):
                with places.open(run) as mirror:
                    mirror.write_new()
                for _ in range(2):
                    write_episode(writer, updates[-1], 0.5, float(updates[-1]))
                writer.flush()
    with places.open(run) as mirror:
        mirror.write_new()
    found = places.shown()["run/rank-0000"].curves["episodes/return"]
    # The resume removed the last two episodes of update 3 from the run; the destination keeps them.
    assert [step for step, _ in found] == [80, 160, 240, 240, 240, 320, *[400] * 5]


@pytest.mark.parametrize("kind", ["ended", "killed"])
def test_next_mirror_continues(places, run, kind, tmp_path) -> None:
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
        with places.open(run) as mirror:
            mirror.write_new()
            saved_states = {path: path.read_text() for path in tmp_path.glob("wandb/galampi/**/mirror.json")}
            write_rows(writer, range(4, 7), 0.5)
            mirror.write_new()
        if kind == "killed":
            for path, text in saved_states.items():
                path.write_text(text)
        write_rows(writer, range(7, 9), 0.5)
    for _ in range(2):
        with places.open(run) as mirror:
            mirror.write_new()
    if kind == "killed" and places.what == "wandb":
        # Rows are sent again, with equal values, if the state file misses them or wandb may not have written them.
        found = places.shown()["run/rank-0000"].curves["updates/weight"]
        assert sorted(set(found)) == of(run, "updates/weight")
        assert len(found) == 8 + 6
    else:
        assert_shown(places, run)


@pytest.fixture
def _is_interruptible() -> Iterator[None]:
    """Install the default SIGINT handler: a shell starts background processes with SIGINT ignored."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("_is_interruptible")
def test_interrupted_mirror_continues(places, run, monkeypatch, capsys) -> None:
    """Ctrl-C never leaves a row half written."""
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 100), 0.5)
    monkeypatch.setattr("time.sleep", lambda period_s: pytest.fail("it was not interrupted"))
    for interrupted_at in (1, 30, 5):
        with monkeypatch.context() as patched:
            places.interrupt(interrupted_at, patched)
            mirror([run], [places.place])
        lines = capsys.readouterr().out.splitlines()
        assert "stopping: writing the remaining rows; press Ctrl-C again to quit at once" in lines
    with places.open(run) as last:
        last.write_new()
    assert_shown(places, run)


@pytest.mark.parametrize("is_followed", [True, False])
def test_rows_that_a_resume_takes_back_are_not_shown(places, run, is_followed, capsys) -> None:
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 9), 0.5)
    mirror = places.open(run)
    mirror.write_new()
    for update in (6, 4):
        if not is_followed:
            mirror.close()
            mirror = places.open(run)
        with resumed(run, update) as writer:
            for updates in (range(update + 1, 8), range(8, 12)):
                write_rows(writer, updates, 1.0 + update)
                mirror.write_new()
    mirror.close()
    (found,) = places.shown().values()
    for tag in ("updates/weight", "episodes/return"):
        assert found.curves[tag] == [(80 * i, 0.5 if i <= 4 else 5.0) for i in range(1, 12)]
    assert capsys.readouterr().out.count(f"a resume took back rows that {places.what} has") == 2


def test_resume_at_the_last_row_continues_the_curve(places, run, capsys) -> None:
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 9), 0.5)
    with places.open(run) as mirror:
        mirror.write_new()
        capsys.readouterr()
        with resumed(run, 8) as writer:
            write_rows(writer, range(9, 12), 0.5)
        mirror.write_new()
        assert capsys.readouterr().out == ""
    found = places.shown()["run/rank-0000"]
    assert found.curves["updates/weight"] == of(run, "updates/weight")


@pytest.mark.parametrize("is_followed", [True, False])
def test_run_started_anew_gets_a_new_name(places, run, is_followed) -> None:
    """The mirrored rows of the previous run stay unchanged."""
    mirror = places.open(run)
    for number, (weight, last, start_s) in enumerate(((0.5, 9, 0.0), (2.0, 4, 0.25), (3.0, 12, 0.5))):
        with RankWriter(run / "rank-0000.h5", rank=0) as writer:
            write_rows(writer, range(1, last), weight, start_s)
        mirror.write_new()
        mirror.write_new()
        assert_shown(places, run, ("run", "run-2", "run-3")[number] + "/rank-0000")
        if not is_followed:
            mirror.close()
            mirror = places.open(run)
        (run / "rank-0000.h5").unlink()
        mirror.write_new()
    mirror.close()
    found = {name.split("/")[0]: len(each.curves["updates/weight"]) for name, each in places.shown().items()}
    assert found == {"run": 8, "run-2": 3, "run-3": 11}


def test_runs_of_the_same_name_get_different_names(places, run, tmp_path) -> None:
    other = new_run(tmp_path / "others/run")
    for path, weight in ((run, 0.5), (other, 2.0)):
        with RankWriter(path / "rank-0000.h5", rank=0) as writer:
            write_rows(writer, range(1, 4), weight)
    for _ in range(2):
        with places.open(run) as first, places.open(other) as second:
            first.write_new()
            second.write_new()
    assert_shown(places, run)
    assert_shown(places, other, "run-2/rank-0000")


def test_destination_gets_the_status_of_the_run(places, run) -> None:
    """A resume reopens an ended run at the destination, even if the mirror starts later."""
    statuses = []
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    with places.open(run) as mirror:
        for status in ("running", "failed", "failed", "running", "stopped"):
            JobFile.set_status(run, status)
            mirror.write_new()
            statuses.append(places.shown()["run/rank-0000"].status)
    # wandb shows a run as running again only when new rows arrive.
    assert statuses[1:] == ["failed", "failed", "failed" if places.what == "wandb" else "running", "killed"]
    JobFile.set_status(run, "finished")
    for _ in range(2):
        with places.open(run) as mirror:
            mirror.write_new()
    assert places.shown()["run/rank-0000"].status == "finished"
    assert_shown(places, run)


def test_destination_gets_the_settings_of_the_job(places, run) -> None:
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    with places.open(run) as mirror:
        mirror.write_new()
    settings = places.shown()["run/rank-0000"].settings
    if places.what == "wandb":
        assert settings["learner"] == {"gamma": 0.99}
        assert settings["rank"] == 0
    else:
        assert settings == {"seed": "3", "learner.gamma": "0.99", "environment.kwargs.a b_": "1"}
        (parent,) = (each for each in places.runs() if "galampi.rank" not in each.data.tags)
        assert parent.info.run_name == "run"
        assert parent.data.params == settings


def test_destination_gets_no_private_text(places, tmp_path) -> None:
    run = new_run(tmp_path / "run", job_toml=f"modules_folder = '{tmp_path}'\nenvironment.kwargs.key = 'secret'")
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    with places.open(run) as mirror:
        mirror.write_new()
    sent = str(places.shown() if places.what == "wandb" else [each.data for each in places.runs()])
    assert "<hidden 2>" in sent and "secret" not in sent and str(tmp_path) not in sent


def test_each_rank_has_its_own_curves(places, tmp_path) -> None:
    run = new_run(tmp_path / "several", num_ranks=3)
    for rank in range(3):
        with RankWriter(run / f"rank-{rank:04}.h5", rank=rank) as writer:
            write_rows(writer, range(1, 4 + rank), 0.5 + rank)
    with places.open(run, num_ranks=2) as mirror:
        mirror.write_new()
    assert sorted(places.shown()) == ["several/rank-0000", "several/rank-0001"]
    with places.open(run) as mirror:
        mirror.write_new()
    for rank in range(3):
        assert_shown(places, run, f"several/rank-{rank:04}", rank)


def test_second_mirror_of_a_run_is_refused(places, run) -> None:
    with places.open(run), pytest.raises(UserError, match="another process"):
        places.open(run)


def test_errors_of_destinations_are_one_line(run, tmp_path, monkeypatch) -> None:
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    with pytest.raises(
        UserError, match="mirror needs a destination: --tensorboard DIR, --wandb PROJECT or --mlflow URI"
    ):
        run_command(["mirror", str(run)])
    for name in ("wandb", "mlflow"):
        with monkeypatch.context() as patched:
            patched.setitem(sys.modules, name, None)
            with pytest.raises(UserError, match=rf"--{name} needs {name}: pip install '\.\[mirror\]'"):
                run_command(["mirror", str(run), f"--{name}", "there"])
    places = WandbPlaces(tmp_path)
    monkeypatch.setitem(sys.modules, "wandb", places.wandb)
    (tmp_path / "file").touch()
    monkeypatch.setenv("WANDB_DIR", str(tmp_path / "file"))
    with pytest.raises(
        UserError, match=r"WANDB_DIR: .*file/wandb/galampi/project/run: cannot be written: Not a directory"
    ):
        places.open(run)
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    places.wandb.refused = "No API key configured.\nUse `wandb login`."
    with places.open(run) as mirror, pytest.raises(UserError, match="--wandb project: No API key configured"):
        mirror.write_new()
    places.wandb.refused = ""
    with places.open(run) as mirror:
        mirror.write_new()
    assert_shown(places, run)


def test_missing_server_is_one_line(run, monkeypatch) -> None:
    import_mlflow(monkeypatch)
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "0")
    with socket.socket() as server:  # Bound, but not listening, so it refuses connections.
        server.bind(("127.0.0.1", 0))
        address = f"http://127.0.0.1:{server.getsockname()[1]}"
        with pytest.raises(UserError, match=rf"^--mlflow {address}: API request to .*$"):
            run_command(["mirror", str(run), "--mlflow", address])


def test_several_destinations_at_once(run, tmp_path, monkeypatch, capsys) -> None:
    pytest.importorskip("tensorboardX")
    import_mlflow(monkeypatch)
    places, files = WandbPlaces(tmp_path), MlflowPlaces(tmp_path)
    monkeypatch.setitem(sys.modules, "wandb", places.wandb)
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    monkeypatch.setattr("time.sleep", lambda period_s: JobFile.set_status(run, "finished"))
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    asked = ["--tensorboard", str(tmp_path / "logs"), "--wandb", "project", "--mlflow", files.uri]
    assert run_command(["mirror", str(run), *asked]) == 0
    assert capsys.readouterr().out.splitlines() == [
        f"{run}: wandb: offline in {tmp_path}/wandb",
        f"{run}: mlflow: run run at {files.uri}",
        *(f"{run}: {status}, 24 events so far" for status in ("running", "finished")),
    ]
    assert list((tmp_path / "logs/run/rank-0000").iterdir())
    for each in (places, files):
        assert_shown(each, run)
        assert each.shown()["run/rank-0000"].status == "finished"


def test_deleted_mlflow_experiment_is_refused_in_one_line(run, tmp_path, monkeypatch) -> None:
    """The server permanently refuses the name of a deleted experiment."""
    import_mlflow(monkeypatch)
    from mlflow import MlflowClient

    places = MlflowPlaces(tmp_path)
    client = MlflowClient(places.uri)
    client.delete_experiment(client.create_experiment("galampi"))
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    with pytest.raises(UserError, match=r"^--mlflow .*active.*$"), places.open(run) as mirror:
        mirror.write_new()


@pytest.mark.parametrize(
    ("uri", "variable", "name"),
    [
        ("http://localhost:5000", None, "galampi"),
        ("databricks", None, "/Shared/galampi"),
        ("databricks://profile", "atari", "/Shared/atari"),
        ("databricks", "/Users/me@example.org/atari", "/Users/me@example.org/atari"),
        ("http://localhost:5000", "atari", "atari"),
    ],
)
def test_databricks_gets_the_experiment_as_an_absolute_path(run, monkeypatch, uri, variable, name) -> None:
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", variable or "")
    monkeypatch.setitem(sys.modules, "mlflow", library := MagicMock())
    mlflow_place.MlflowDestination(open_run(run), uri).close()
    library.MlflowClient().get_experiment_by_name.assert_called_once_with(name)
