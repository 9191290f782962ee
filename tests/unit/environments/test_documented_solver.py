"""The wrapper for an external solver in docs/simulators.md."""

import re
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import galampi
from galampi.environments import make_simulators
from galampi.job import import_modules

PAGE = Path(__file__).parents[3] / "docs/simulators.md"
FULL_AND_OFF = np.array([[1.0], [-1.0]], np.float32)
pytestmark = pytest.mark.more


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("case", "run"):
        (tmp_path / name).mkdir()
    for name, text in re.findall(r"^`(\S+)`\n\n```\w+\n(.*?)```", PAGE.read_text(), re.S | re.M):
        (tmp_path / name).write_text(text)
    job = galampi.load_job(tmp_path / "rod.toml", {"environment.num_envs": 2}).in_run(tmp_path / "run")
    import_modules(job)
    yield job
    for name in ("rod", "running_rod"):
        sys.modules.pop(name, None)


def simulators_of(job):
    return closing(make_simulators(job.environment, seed=0, num_threads=1, life_ends_return=False))


def test_documented_solvers_run_in_their_own_folders_and_restart_after_an_error(job, tmp_path):
    with simulators_of(job) as simulators:
        simulators.reset()
        first, second = (simulators.step(FULL_AND_OFF).rewards.copy() for _ in range(2))
        assert second[0] > first[0] and second[1] == first[1]
        (solver,) = tmp_path.glob("run/simulators/simulator-0001-*/solver.py")
        solver.write_text("raise SystemExit(1)")
        (failure,) = simulators.step(FULL_AND_OFF).failures
        assert "exit status 1" in failure.error and not simulators.step(FULL_AND_OFF).failures


def test_solver_that_keeps_running_computes_the_same_over_two_episodes(job):
    rewards = []
    for name in ("rod:Rod", "running_rod:RunningRod"):
        with simulators_of(job.with_environment(id=name, max_episode_steps=3)) as simulators:
            simulators.reset()
            rewards.append([simulators.step(FULL_AND_OFF).rewards.copy() for _ in range(6)])
    np.testing.assert_allclose(*rewards, rtol=1e-6)
