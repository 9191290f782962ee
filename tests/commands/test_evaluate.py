"""Evaluations of runs that were trained."""

import os
import shutil
from pathlib import Path

import pytest
from support.commands import SMALL_JOB, Command, assert_sound, run_here

from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint
from galampi.results.evaluation import load_evaluation

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


@pytest.mark.slow
def test_evaluate_plays_kept_checkpoints(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    keep = ("--checkpoint.keep_every_updates", 40)
    train = ("train", small_job, "--out", out, *keep, "--gossip.repeatable", "true", "--quiet", "--total_env_steps")
    assert galampi(*train, 2400).finish()[0] == 0
    assert galampi(*train, 5200, "--resume").finish()[0] == 0
    updates = [int(rank.updates["update"][-1]) for rank in open_run(out).ranks]
    assert_sound(out, num_ranks=2, status="finished")
    for rank, last in enumerate(updates):
        kept = sorted(
            int(path.parent.name.removeprefix("update-")) for path in out.glob(f"kept/update-*/rank-000{rank}.h5")
        )
        assert kept == list(range(40, last + 1, 40))
    saved = load_checkpoint(out / "kept/update-00000080/rank-0001.h5")
    assert saved["counters"]["update"] == 80
    run_here("evaluate", out, "--checkpoint", 80, "--episodes", 2)
    assert load_evaluation(out / "evaluation-update-80.h5").attributes["updates"] == [80, 80]
    code, output, errors = galampi("evaluate", out, "--checkpoint", 81, ranks=None).finish()
    assert (code, output) == (2, "")
    assert "no checkpoint of update 81; checkpoints exist for updates 40, 80, 120" in errors


@pytest.mark.slow
def test_evaluate_needs_no_mpi(galampi, tmp_path) -> None:
    out = tmp_path / "run"
    train = ("ppo", "--environment.id", "ALE/Pong-v5", "--environment.num_envs", 2, "--total_env_steps", 200)
    assert galampi("train", "--out", out, *train, ranks=1).finish()[0] == 0
    # Simulate a machine without MPI: importing mpi4py fails.
    block = tmp_path / "block/mpi4py"
    block.mkdir(parents=True)
    (block / "__init__.py").write_text("raise ImportError('no MPI here')\n")
    evaluate = ("evaluate", out, "--episodes", 1, "--sample", "--stuck-after", 120)
    path = os.pathsep.join([str(block.parent), os.environ.get("PYTHONPATH", "")])
    code, _, errors = galampi(*evaluate, ranks=None, env={"PYTHONPATH": path}).finish()
    assert code == 0, errors
    (score,) = load_evaluation(out / "evaluation.h5").episodes["sample"]["return"]
    assert -21 <= score <= 0
    assert score == int(score)


@pytest.fixture(scope="module")
def short_run(tmp_path_factory) -> Path:
    """Train on one rank for a moment and return the folder of the run."""
    folder = tmp_path_factory.mktemp("short")
    (folder / "small.toml").write_text(SMALL_JOB)
    train = ("train", folder / "small.toml", "--out", folder / "run", "--total_env_steps", 400)
    assert Command(*train, ranks=1).finish()[0] == 0
    return folder / "run"


@pytest.mark.slow
def test_evaluate_accepts_the_path_of_job_h5(short_run, tmp_path) -> None:
    out = shutil.copytree(short_run, tmp_path / "run")
    output = run_here("evaluate", out / "job.h5", "--episodes", 1)
    assert f"written: {out / 'evaluation.h5'}" in output
    assert load_evaluation(out / "evaluation.h5").attributes["policy"] == "mean"


@pytest.mark.parametrize("damage", ["truncated", "missing", "foreign"])
@pytest.mark.slow
def test_evaluate_reports_a_damaged_checkpoint_in_one_line(galampi, short_run, tmp_path, damage) -> None:
    out = shutil.copytree(short_run, tmp_path / "run")
    path = out / "checkpoint/rank-0000.h5"
    if damage == "missing":
        path.unlink()
    elif damage == "truncated":
        path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
    else:
        path.write_bytes((out / "rank-0000.h5").read_bytes())
    code, output, errors = galampi("evaluate", out, ranks=None).finish()
    assert (code, output) == (2, "")
    assert errors.count("\n") == 1
    assert errors.startswith(f"galampi: {path}: ")
    assert not (out / "evaluation.h5").exists()
