"""Runs and checkpoints of released versions: opened, evaluated and resumed."""

import os
import tarfile
from pathlib import Path

import numpy as np
import pytest
from support.commands import run_here
from support.leaky import Tank

from galampi import final_return, load_policy, open_run
from galampi.results.evaluation import load_evaluation

pytestmark = pytest.mark.one_mpi

RELEASED = Path(__file__).resolve().parent.parent / "released"
MORE, SLOW = pytest.mark.more, pytest.mark.slow


@pytest.fixture
def unpack(tmp_path):
    def unpacked(name: str) -> Path:
        version, run = name.split("/")
        with tarfile.open(RELEASED / f"{version}.tar.xz") as archive:
            archive.extractall(tmp_path, filter="data")
        return tmp_path / run

    return unpacked


@pytest.mark.parametrize(
    ("name", "status", "env_steps", "num_episodes", "score"),
    [
        ("faac0c5/continuous", "finished", 20136, 88, -1245.526),
        ("faac0c5/stopped", "stopped", 41994, 502, 235.692),
        ("5b24084/continuous", "finished", 8160, 32, -1258.834),
        ("5b24084/stopped", "stopped", 14799, 305, 98.2),
        ("0ccb9ba/diloco", "finished", 4013, 147, 33.0),
        ("0ccb9ba/tasks", "finished", 4159, 14, -1176.675),
    ],
)
def test_released_run_reads_the_same(unpack, name, status, env_steps, num_episodes, score) -> None:
    run = open_run(unpack(name))
    assert (run.status, run.num_ranks) == (status, 2)
    assert sum(rank.updates["env_steps"][-1] for rank in run.ranks) == env_steps
    assert sum(len(rank.episodes["return"]) for rank in run.ranks) == num_episodes
    assert final_return(run)[0] == pytest.approx(score, abs=0.001)
    assert np.isfinite(run.consensus_distance().relative).all()


@pytest.mark.promise
@pytest.mark.more
@pytest.mark.parametrize("name", ["faac0c5/continuous", "faac0c5/stopped", "5b24084/continuous", "5b24084/stopped"])
def test_released_run_gives_data_frames(unpack, name) -> None:
    """A column that the release did not write holds NaN, -1 or ''."""
    run = open_run(unpack(name))
    for table in ("episodes", "updates", "edges", "energy", "restarts", "failures"):
        assert len(run.to_pandas(table)) == sum(rank.table(table).num_rows for rank in run.ranks)


@pytest.mark.parametrize(
    ("name", "returns"),
    # Release faac0c5 did not scale actions to their bounds.
    [("faac0c5/continuous", -1162.62), ("5b24084/continuous", (-1274.982 - 970.233) / 2)],
)
def test_released_policy_plays_as_it_did(unpack, name, returns) -> None:
    run = unpack(name)
    num_episodes = 3 if name.startswith("faac0c5") else 2
    run_here("evaluate", run, "--greedy", "--episodes", num_episodes, "--out", run / "again.h5")
    assert load_evaluation(run / "again.h5").episodes["greedy"]["return"].mean() == pytest.approx(returns, rel=1e-3)


@pytest.mark.parametrize(("name", "controller"), [("8b90be7/corrected", "leaky_pi"), ("e03a910/model", "Pi")])
def test_released_policy_and_its_controller_play_as_they_did(unpack, name, controller) -> None:
    """`leaky_pi` keeps its state in its module."""
    run = unpack(name)
    run_here("evaluate", run, "--greedy", "--episodes", 4, "--out", run / "again.h5")
    stored, again = (load_evaluation(run / name).comparison for name in ("evaluation.h5", "again.h5"))
    names = ["policy, greedy", f"support.leaky:{controller}"]
    assert [each.name for each in again] == [each.name for each in stored] == names
    np.testing.assert_allclose(*([each.episodes["return"] for each in one] for one in (again, stored)), rtol=1e-5)
    run_here("verify", run)
    seed = int(stored[0].episodes["seed"][0])
    action = load_policy(run)(*Tank().reset(seed=seed))
    assert action == pytest.approx(stored[0].first_episode["action"][0], abs=1e-5)


@pytest.mark.promise
@pytest.mark.parametrize(
    "name",
    [
        pytest.param("faac0c5/continuous", marks=MORE),
        pytest.param("faac0c5/stopped", marks=SLOW),
        pytest.param("5b24084/continuous", marks=SLOW),
        pytest.param("5b24084/stopped", marks=MORE),
        pytest.param("8b90be7/corrected", marks=MORE),
        pytest.param("dbeef7a/continuous", marks=MORE),
        pytest.param("dbeef7a/stopped", marks=SLOW),
        pytest.param("682dbaa/continuous", marks=SLOW),
        pytest.param("682dbaa/stopped", marks=SLOW),
        pytest.param("e03a910/a2c", marks=SLOW),
        pytest.param("e03a910/model", marks=SLOW),
        "0ccb9ba/diloco",
        pytest.param("0ccb9ba/tasks", marks=SLOW),
    ],
)
def test_released_run_resumes(galampi, unpack, name) -> None:
    out = unpack(name)
    before = open_run(out)
    returns = [rank.episodes["return"] for rank in before.ranks]
    total = int(sum(rank.updates["env_steps"][-1] for rank in before.ranks)) + 2000
    env = {"PYTHONPATH": f"{RELEASED.parent}:{RELEASED.parents[1] / 'jobs'}:{os.environ.get('PYTHONPATH', '')}"}
    # The module of the controller has gained other classes since.
    edited = ["--environment.allow_changed_code", "true"] * name.endswith("corrected")
    code, _, errors = galampi("train", "--out", out, "--resume", "--total_env_steps", total, *edited, env=env).finish()
    assert code == 0, errors
    assert errors.count("continues with the current one") == name.startswith("dbeef7a")
    assert errors.count("keeps state between episodes") == name.endswith("corrected")
    after = open_run(out)
    assert after.status == "finished"
    for rank, old in zip(after.ranks, returns, strict=True):
        assert np.array_equal(rank.episodes["return"][: len(old)], old)
        assert rank.restarts.num_rows >= 1
