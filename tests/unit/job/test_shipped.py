"""Shipped jobs and the `jobs` command."""

from pathlib import Path

import pytest

from galampi.cli import run
from galampi.errors import JobError, UserError
from galampi.job import find_job, load_job

ROOT = Path(__file__).parents[3]


def test_shipped_job_is_found_by_name(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert find_job("pong").read_text() == (ROOT / "jobs/pong.toml").read_text()
    assert load_job("pong") == load_job(ROOT / "jobs/pong.toml")
    # A name with a suffix or a folder is a path, whether or not the file exists.
    for path in ("pong.toml", "./pong.toml", "jobs/pong", "/pong"):
        assert find_job(path) == Path(path)
    Path("pong").write_text("seed = 7\n")
    assert load_job("pong").seed == 7
    # A run folder does not hide a shipped job. A sweep folder does, because `submit` continues the sweep.
    Path("qbert").mkdir()
    assert load_job("qbert") == load_job(ROOT / "jobs/qbert.toml")
    Path("qbert/jobs").mkdir()
    assert find_job("qbert") == Path("qbert")


@pytest.mark.parametrize(
    ("job", "settings", "is_own"),
    [
        ("cartpole-a2c", {"environment.id": "plant:Plant"}, True),
        ("ppo", {"environment.id": "film:Film"}, True),
        ("cartpole-a2c", {"gossip.topology": "graphs:star"}, False),
        ("falling-film", {}, False),
    ],
)
def test_modules_that_options_name_come_from_the_working_folder(tmp_path, monkeypatch, job, settings, is_own) -> None:
    monkeypatch.chdir(tmp_path)
    Path("film.py").touch()
    assert Path(load_job(job, settings).modules_folder) == (tmp_path if is_own else ROOT / "jobs")


@pytest.mark.parametrize("command", ["train", "submit", "doctor"])
def test_unknown_job_name_is_refused_with_a_suggestion(tmp_path, monkeypatch, command) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(
        JobError,
        match=r"^pongg: no such file, and not the name of a job that `galampi jobs` lists; did you mean 'pong'\?$",
    ):
        run([command, "pongg"])


def test_jobs_command_lists_every_shipped_job(capsys) -> None:
    assert run(["jobs"]) == 0
    lines = capsys.readouterr().out.splitlines()
    files = sorted((ROOT / "jobs").glob("*.toml"), key=lambda file: file.stem)
    assert [tuple(line.split(maxsplit=1)) for line in lines] == [
        (file.stem, file.read_text().splitlines()[0].removeprefix("# ")) for file in files
    ]


def test_jobs_copy_refuses_an_existing_folder(tmp_path, capsys) -> None:
    run(["jobs", "--copy", str(tmp_path / "site")])
    for kind in ("jobs", "slurm"):
        copied, shipped = (
            {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
            for folder in (tmp_path / "site" / kind, ROOT / kind)
        )
        assert copied == {path: text for path, text in shipped.items() if "__pycache__" not in path.parts}
    (tmp_path / "site/jobs/pong.toml").write_text("")
    with pytest.raises(UserError, match=r"site/jobs: exists already; choose another folder$"):
        run(["jobs", "--copy", str(tmp_path / "site")])
    assert (tmp_path / "site/jobs/pong.toml").read_text() == ""
