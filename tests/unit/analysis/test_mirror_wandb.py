"""Mirroring to wandb: incomplete uploads, offline files, and the real client with a test server."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.commands import wait_for
from support.growing_runs import new_run, resumed, write_rows
from support.mirror_destinations import WandbPlaces, curves, of, wandb_records
from support.mirror_destinations import run as run
from support.mirror_destinations import wandb_places as wandb_places
from support.wandb_server import wandb_server

from galampi.analysis.mirror.command import RunMirror
from galampi.analysis.mirror.wandb import WandbProject
from galampi.errors import UserError
from galampi.results import open_run
from galampi.results.job_file import JobFile
from galampi.results.writer import RankWriter

pytestmark = pytest.mark.more


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arrived", "num_again"), [((99, 99), 0), ((99, 20), 3), ((9, 26), 18), ((8, 8), 0), ((0, 20), 20)]
)
def test_rows_that_were_not_uploaded_are_sent_again(run, wandb_places, arrived, num_again) -> None:
    """Two mirrors are killed after two polls each; the first mirror's polls send 8 and 9 rows.

    `arrived` is the number of rows that the server keeps after each kill.
    """
    places = wandb_places
    places.wandb.is_offline = False
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        for number, num_arrived in enumerate(arrived):
            with places.open(run) as mirror:
                for first in (1, 4):
                    write_rows(writer, range(6 * number + first, 6 * number + first + 3), 0.5)
                    mirror.write_new()
                (state_path,) = places.folder.glob("wandb/galampi/**/mirror.json")
                text = state_path.read_text()
            state_path.write_text(text)
            (wandb_run,) = places.wandb.runs.values()
            del wandb_run.rows[num_arrived:]
    with places.open(run):
        pass  # This mirror exits before its first poll.
    with places.open(run) as mirror:
        mirror.write_new()
        assert mirror.write_new() == "running"
    found = curves(wandb_run.rows)
    for tag in ("updates/policy_loss", "updates/weight", "episodes/return", "episodes/length"):
        assert sorted(set(found[tag])) == of(run, tag), tag
    rank = open_run(run).ranks[0]
    num_rows = rank.updates.num_rows + rank.episodes.num_rows + rank.evaluations.num_rows
    assert len({str(row) for row in wandb_run.rows}) == num_rows
    assert len(wandb_run.rows) - num_rows == num_again


def assert_all_rows_arrived(places, run: Path, num_again: int = 0) -> None:
    """Assert that wandb has all rows of all ranks, plus `num_again` duplicates."""
    rows = [row for wandb_run in places.wandb.runs.values() for row in wandb_run.rows]
    for rank, wandb_run in enumerate(places.wandb.runs.values()):
        for tag in ("updates/policy_loss", "updates/weight", "episodes/return", "episodes/length"):
            assert sorted(set(curves(wandb_run.rows)[tag])) == of(run, tag, rank), tag
    assert (
        len(rows) - sum(len({str(row) for row in wandb_run.rows}) for wandb_run in places.wandb.runs.values())
        == num_again
    )


@pytest.fixture
def two_ranks(tmp_path) -> Path:
    run = new_run(tmp_path / "runs/two", num_ranks=2)
    for rank in range(2):
        with RankWriter(run / f"rank-{rank:04}.h5", rank=rank) as writer:
            write_rows(writer, range(1, 4), 0.5)
    return run


def test_rows_wait_while_wandb_is_disabled(two_ranks, wandb_places) -> None:
    wandb_places.wandb.is_disabled = True
    with pytest.raises(UserError, match="WANDB_MODE"), wandb_places.open(two_ranks) as mirror:
        mirror.write_new()
    wandb_places.wandb.is_disabled = False
    with wandb_places.open(two_ranks) as mirror:
        mirror.write_new()
    assert len(wandb_places.wandb.runs) == 2
    assert_all_rows_arrived(wandb_places, two_ranks)


@pytest.mark.parametrize("how", ["refused", "fewer ranks"])
def test_unconfirmed_rank_is_checked_by_a_later_mirror(two_ranks, wandb_places, how) -> None:
    places = wandb_places
    places.wandb.is_offline = False
    places.kill(two_ranks)
    for wandb_run in places.wandb.runs.values():
        del wandb_run.rows[2:]
    if how == "refused":
        places.wandb.refused_id = "-0001"
        with pytest.raises(UserError, match="--wandb project:"), places.open(two_ranks) as mirror:
            mirror.write_new()
        places.wandb.refused_id = ""
    else:
        JobFile.set_status(two_ranks, "finished")
        with places.open(two_ranks, num_ranks=1) as mirror:
            mirror.write_new()
    with places.open(two_ranks) as mirror:
        mirror.write_new()
    assert_all_rows_arrived(places, two_ranks, 2 + 2)


@pytest.mark.parametrize("num_lost", [1, 5, 9])
def test_rows_that_arrived_without_a_note_are_counted(run, wandb_places, num_lost) -> None:
    """A mirror is killed during its first poll, so its rows are sent twice. The next mirror is killed too."""
    places = wandb_places
    places.wandb.is_offline = False
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
        places.kill(run)
        (path,) = places.folder.glob("wandb/galampi/**/mirror.json")
        path.write_text(json.dumps(json.loads(path.read_text()) | {"ranks": {}, "unsure": {}}))
        places.kill(run, before=lambda: write_rows(writer, range(4, 7), 0.5))
        (wandb_run,) = places.wandb.runs.values()
        del wandb_run.rows[-num_lost:]
    with places.open(run) as mirror:
        mirror.write_new()
    assert_all_rows_arrived(places, run, 8 + 9 - num_lost)


def test_finished_ranks_are_not_sent_again(two_ranks, wandb_places, capsys) -> None:
    places = wandb_places
    with places.open(two_ranks) as mirror:
        mirror.write_new()
    with places.open(two_ranks) as mirror:
        for more in (range(4, 6), range(6, 7)):
            with resumed(two_ranks, more[0] - 1) as writer:
                write_rows(writer, more, 0.5)
            mirror.write_new()
    with places.open(two_ranks, num_ranks=1) as mirror:
        mirror.write_new()
    capsys.readouterr()
    with places.open(two_ranks) as mirror:
        mirror.write_new()
    assert capsys.readouterr().out == ""
    assert_all_rows_arrived(places, two_ranks)


def test_offline_mirror_after_an_online_one_is_refused(run, wandb_places) -> None:
    places = wandb_places
    places.wandb.is_offline = False
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    places.kill(run)
    (wandb_run,) = places.wandb.runs.values()
    del wandb_run.rows[3:]
    places.wandb.is_offline = True
    with pytest.raises(UserError, match="run the mirror online once more"), places.open(run) as mirror:
        mirror.write_new()
    assert len(wandb_run.rows) == 3
    places.wandb.is_offline = False
    with places.open(run) as mirror:
        mirror.write_new()
    assert_all_rows_arrived(places, run, 3)


def test_only_the_first_stuck_upload_is_waited_for(run, two_ranks, wandb_places) -> None:
    """The mirror records the rows it has sent even if it does not wait for their upload."""
    places = wandb_places
    places.wandb.is_offline = False
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    places.wandb.takes_the_rest = False
    project = WandbProject("project")
    with pytest.raises(UserError, match="timeout while sending the last rows"), ExitStack() as stack:
        for each in (run, two_ranks):
            stack.enter_context(RunMirror(open_run(each), [project])).write_new()
    assert sorted(len(wandb_run.exit_codes) for wandb_run in places.wandb.runs.values()) == [0, 0, 1]
    places.wandb.takes_the_rest = True
    for each in (run, two_ranks):
        with places.open(each) as mirror:
            mirror.write_new()
            assert mirror.num_events == 0
    assert {tuple(wandb_run.exit_codes) for wandb_run in places.wandb.runs.values()} == {(255,), (255, 255)}


@pytest.mark.parametrize("status", ["running", "finished"])
def test_failed_upload_at_the_end_is_reported(run, wandb_places, status) -> None:
    places = wandb_places
    places.wandb.is_offline = False
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 4), 0.5)
    JobFile.set_status(run, status)
    places.wandb.takes_the_rest = False
    message = f"timeout while sending the last rows of {run}; run the same command again"
    with pytest.raises(UserError, match=message), places.open(run) as mirror:
        mirror.write_new()
    (wandb_run,) = places.wandb.runs.values()
    del wandb_run.rows[1:]
    places.wandb.takes_the_rest = True
    for _ in range(2):
        with places.open(run) as mirror:
            mirror.write_new()
    assert sorted(set(curves(wandb_run.rows)["updates/weight"])) == of(run, "updates/weight")
    assert wandb_run.exit_codes == 2 * [{"running": 255, "finished": 0}[status]]


def test_wandb_in_files(run, tmp_path, monkeypatch, capsys) -> None:
    """The real wandb client stores the rows of two successive mirrors in offline mode."""
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    pytest.importorskip("wandb", reason="pip install 'galampi[mirror]'")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        for updates, status in ((range(1, 4), "running"), (range(4, 9), "finished")):
            write_rows(writer, updates, 0.5)
            JobFile.set_status(run, status)
            with WandbPlaces(tmp_path).open(run) as mirror:
                mirror.write_new()
            assert f"{run}: wandb: offline in {tmp_path}/wandb" in capsys.readouterr().out.splitlines()
    records = [wandb_records(path) for path in sorted(tmp_path.glob("wandb/offline-run-*/run-*.wandb"))]
    assert len(records) == 2
    made = [record.run for part in records for record in part if record.HasField("run")]
    assert len({each.run_id for each in made}) == 1
    assert [(each.project, each.run_group, each.display_name, each.resume) for each in made] == [
        ("project", "run", "run/rank-0000", True)
    ] * 2
    assert [record.exit.exit_code for part in records for record in part if record.HasField("exit")] == [255, 0]
    rows = [
        {item.nested_key[0]: json.loads(item.value_json) for item in record.history.item}
        for part in records
        for record in part
        if record.HasField("history")
    ]
    shown = curves(rows)
    for tag in ("updates/weight", "episodes/return"):
        assert shown[tag] == of(run, tag)


def test_wandb_with_a_server(run, tmp_path, monkeypatch) -> None:
    """A mirror with the real wandb client is killed after its upload. The next one learns that all rows arrived."""
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    pytest.importorskip("wandb", reason="pip install 'galampi[mirror]'")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    monkeypatch.setenv("WANDB_API_KEY", 40 * "a")
    # An earlier test may have left a wandb service, which would outlive the mirror.
    for name in ("WANDB_MODE", "WANDB_SERVICE"):
        monkeypatch.delenv(name, raising=False)
    command = [sys.executable, "-m", "galampi", "mirror", str(run), "--wandb", "someone/project"]
    with RankWriter(run / "rank-0000.h5", rank=0) as writer, wandb_server() as (address, runs):
        monkeypatch.setenv("WANDB_BASE_URL", address)
        write_rows(writer, range(1, 4), 0.5)
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as killed:
            assert killed.stdout is not None
            assert any(line.endswith(": running, 8 events so far\n") for line in killed.stdout)
            ((name, wandb_run),) = runs.items()
            wait_for(lambda: len(wandb_run.rows) == 8)
            killed.kill()
        write_rows(writer, range(4, 9), 0.5)
        JobFile.set_status(run, "finished")
        printed = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    assert list(runs) == [name]
    assert "again" not in printed
    assert (wandb_run.fields["groupName"], wandb_run.fields["displayName"], wandb_run.exit_code) == (
        "run",
        "run/rank-0000",
        0,
    )
    rows = [{tag: value for tag, value in row.items() if tag[0] != "_"} for row in wandb_run.rows.values()]
    for tag in ("updates/weight", "episodes/return"):
        assert curves(rows)[tag] == of(run, tag)
    assert [row["_step"] for row in wandb_run.rows.values()] == list(range(8 + 8 + 7))
