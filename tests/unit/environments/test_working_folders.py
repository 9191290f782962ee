"""A process and a copy of a template for each simulator."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from support.commands import run_here

import galampi
from galampi.environments import make_simulators
from galampi.errors import UserError
from galampi.launch.try_job import try_job

JOB = """
total_env_steps = 200
[environment]
id = "support.solver_envs:case"
num_envs = 2
template_folder = "case"
"""


@pytest.fixture
def load(tmp_path):
    """Return a function that loads a job beside its template, which must not change."""
    for name in ("case", "run"):
        (tmp_path / name).mkdir()
    (tmp_path / "mesh").write_text("fresh")
    (tmp_path / "case/mesh").symlink_to(tmp_path / "mesh")
    (tmp_path / "job.toml").write_text(JOB)
    yield lambda others={}, **settings: galampi.load_job(tmp_path / "job.toml", {"environment": settings} | others)
    assert [(path.name, path.read_text()) for path in (tmp_path / "case").iterdir()] == [("mesh", "fresh")]


def play(job, run, num_steps):
    with closing(make_simulators(job.in_run(run).environment, seed=0, num_threads=1, life_ends_return=False)) as each:
        each.reset()
        return [each.step(np.zeros(2, int)) for _ in range(num_steps)]


@pytest.mark.parametrize(
    ("fault", "text"),
    [("exception", "ArithmeticError: diverged"), ("crash", "ended with code 7"), ("hang", "not returned after 2 s")],
)
def test_failure_names_the_log_keeps_the_folder_and_restarts_in_a_fresh_one(tmp_path, load, capfd, fault, text):
    job = load(kwargs={"number": "{simulator}", "fault": fault}, step_timeout_s=2 * (fault == "hang"))
    steps, log = play(job, tmp_path / "run", 4), tmp_path / "run/simulators/simulator-0001.log"
    assert [step.truncated.tolist() for step in steps] == [[False, t == 1] for t in range(4)]
    ((failure,),) = [step.failures for step in steps if step.failures]
    assert text in failure.error and f"; see {log} on " in failure.error
    assert log.read_text().count("from Python\nfrom a program\n") == 2 and "from" not in str(capfd.readouterr())
    (kept,) = log.parent.glob("*/time")
    assert kept.read_text() == "1.0" and str(kept.parent) in log.read_text()


def test_nan_names_the_log(tmp_path, load):
    steps = play(load(kwargs={"number": "{simulator}", "fault": "nan"}), tmp_path / "run", 2)
    (failure,) = steps[-1].failures
    assert "the reward is nan" in failure.error and "simulator-0001.log" in failure.error


def test_scratch_folder_keeps_other_files(tmp_path, load, monkeypatch):
    monkeypatch.setenv("NODE_DISK", str(tmp_path / "disk"))
    for _ in range(2):
        play(load(scratch_folder="$NODE_DISK/mine"), tmp_path / "run", 1)
        (place,) = (tmp_path / "disk/mine").iterdir()
        (place / f"simulator-0000-{_}").mkdir()
    assert sorted(path.name[10:] for path in place.iterdir()) == ["0000-0", "0000-1", "0000.log", "0001.log"]
    assert not [*(tmp_path / "run").iterdir()]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"template_folder": "missing"}, "missing'; must be a folder"),
        ({"template_folder": "."}, "must not contain .*, the place of its copies"),
        ({"scratch_folder": "$NO_SUCH_DISK/x"}, "that variable is not set"),
        ({"scratch_folder": "mesh"}, "cannot hold the working folders of simulators"),
        ({"scratch_folder": "x", "template_folder": ""}, "scratch_folder does nothing"),
        ({"own_process": False}, "own_process does nothing"),
        ({"num_workers": 1}, "num_workers does nothing"),
    ],
)
def test_bad_folder_setting_is_refused(tmp_path, load, settings, message):
    with pytest.raises(UserError, match=message):
        play(load(**settings), tmp_path / "run", 1)


@pytest.mark.more
def test_every_command_gives_simulators_their_folders(tmp_path, load, monkeypatch):
    monkeypatch.chdir(tmp_path / "run")
    try_job(load())
    galampi.train(load({"evaluation.every_env_steps": 100}), "first", quiet=True)
    out = Path("first").rename("moved")
    galampi.train(load({"total_env_steps": 400, "evaluation.every_env_steps": 0}), out, resume="yes", quiet=True)
    run_here("evaluate", out, "--episodes", 3, "--video", out / "film.mp4")
    run_here("verify", out)
    run_here("export", out, "--policy", out / "policy.safetensors")
    assert galampi.load_policy(out)(np.float32([0.5])) in (0, 1)
    (rank,) = galampi.open_run(out).ranks
    assert rank.evaluations.num_rows and not rank.failures.num_rows and set(rank.episodes["length"]) == {10}
    assert [*Path().iterdir()] == [out] and {path.suffix for path in (out / "simulators").iterdir()} == {".log"}
