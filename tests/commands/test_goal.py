"""A run that stops at a mean return, and its best policy."""

import numpy as np
import pytest
from support.commands import run_here

from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint

pytestmark = pytest.mark.more


@pytest.mark.one_mpi
def test_training_stops_at_the_return_and_keeps_the_best_policy(galampi, tmp_path) -> None:
    out = tmp_path / "run"
    job = ("ppo", "--environment.id", "CartPole-v1", "--environment.num_envs", 4, "--total_env_steps", 10_000_000)
    code, output, errors = galampi("train", *job, "--stop_at_return", 40, "--out", out).finish()
    assert code == 0, errors
    assert "finished: " in output
    run = open_run(out)
    assert np.convolve(run.ranks[0].episodes["return"], np.ones(100), "valid").max() >= 100 * 40
    assert sum(int(rank.updates["env_steps"][-1]) for rank in run.ranks) < 1_000_000

    best = load_checkpoint(out / "kept/best/rank-0000.h5")
    assert best["mean_return"] >= 40
    run_here("evaluate", out, "--checkpoint", "best", "--episodes", 3)
    exported = tmp_path / "best.safetensors"
    run_here("export", out, "--policy", exported, "--checkpoint", "best")
    assert exported.stat().st_size > 0
