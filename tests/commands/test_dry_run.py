"""`train --dry-run`."""

import tomllib

import pytest

from galampi import open_run

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


def test_dry_run_prints_the_job_that_a_run_stores(galampi, tmp_path):
    job = "train", "ppo", "--environment.id=Pendulum-v1", "--environment.own_process=false", "--total_env_steps", 100
    code, printed, errors = galampi(*job, "--dry-run", "--ranks", 2, ranks=None, cwd=tmp_path).finish()
    assert code == 0 and not list(tmp_path.iterdir()), errors
    assert printed.startswith("# 2 ranks of 16 simulators")
    assert galampi(*job, "--out", tmp_path / "run").finish()[0] == 0
    assert tomllib.loads(printed) == tomllib.loads(open_run(tmp_path / "run").job_toml)
    # A resumed run keeps its settings on any number of ranks, and rank 0 alone prints them.
    resumed = galampi(*job, "--out", tmp_path / "run", "--resume", "--dry-run", "--ranks", 64).finish()[1]
    assert tomllib.loads(resumed) == tomllib.loads(printed)
