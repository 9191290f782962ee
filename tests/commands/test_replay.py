"""The replay learner loses no paid env step: after a kill, on other numbers of ranks, and on a full disk."""

import os
import shutil
from pathlib import Path

import numpy as np
import pytest
from support.commands import FOREVER, small_disk
from support.replay_envs import aim_job

from galampi import load_job, open_run
from galampi.job import dump_job

pytestmark = [pytest.mark.more, pytest.mark.one_mpi]
PATH = {"PYTHONPATH": str(Path(__file__).parents[1])}


def write_job(tmp_path, **changes):
    (path := tmp_path / "job.toml").write_text(dump_job(load_job(None, aim_job(**changes)), only_given=True))
    return path


@pytest.mark.promise
def test_kill_and_resumes_on_other_ranks_keep_every_transition_once(galampi, tmp_path):
    (tally := tmp_path / "tally").touch()
    # Steps outlast the period of the flushes, and the kill comes before any checkpoint but the first.
    kwargs = {"tally": str(tally), "killed_at": 3, "sleep_s": 2.1}
    job, out = write_job(tmp_path, kwargs=kwargs, environment__num_envs=1, total_env_steps=1000), tmp_path / "run"
    assert galampi("train", job, "--out", out, ranks=None, env=PATH).finish()[0] == -9
    for num_ranks, budget in ((2, 40), (1, 60)):
        num_paid = tally.stat().st_size
        resume = "train", "--out", out, "--resume", "--total_env_steps", budget
        code, _, errors = galampi(*resume, ranks=num_ranks, env=PATH | {"SPARED": "1"}).finish()
        assert code == 0, errors
        assert f"continuing from env step {num_paid}; 0 env steps" in errors
        assert f"] {num_paid} stored transitions are loaded" in errors
    run = open_run(out)
    observations = run.transitions()["observation"]
    assert len(np.unique(observations, axis=0)) == len(observations) == tally.stat().st_size == 60
    assert run.ranks[0].updates["buffer_transitions"][-1] == 60
    assert sum(rank.updates["env_steps"][-1] for rank in run.all_ranks) == 60


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a small file system")
def test_full_disk_gets_one_line_and_keeps_the_saved_transitions(galampi, tmp_path):
    wrappers = ["support.replay_envs:Wide"]
    job = write_job(tmp_path, environment__wrappers=wrappers, learner__learning_starts=10**6, total_env_steps=FOREVER)
    with small_disk(tmp_path / "disk", "8m") as disk:
        code, _, errors = galampi("train", job, "--out", disk / "run", "--quiet", ranks=None, env=PATH).finish()
        assert code == 1 and len(errors.splitlines()) == 1 and "No space left on device" in errors, errors
        shutil.copytree(disk / "run", out := tmp_path / "run")
    observations = open_run(out).transitions()["observation"]
    assert np.isfinite(observations).all()
    resume = "train", "--out", out, "--resume", "--total_env_steps", len(observations) + 10
    code, _, errors = galampi(*resume, ranks=None, env=PATH).finish()
    assert code == 0 and f"] {len(observations):,} stored transitions are loaded" in errors, errors
