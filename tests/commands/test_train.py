"""Training by command and by script."""

import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.commands import JOBS, SMALL_JOB, Command, assert_sound, rank_of, run_here, wait_for
from support.limits import DEADLOCK_S

from galampi.job import parse_job
from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint
from galampi.results.evaluation import load_evaluation


@pytest.mark.library("training")
@pytest.mark.parametrize(
    "method",
    [
        "push-sum",
        *(pytest.param(method, marks=pytest.mark.more) for method in ("allreduce", "gala")),
        pytest.param("none", marks=[pytest.mark.slow, pytest.mark.one_mpi]),
    ],
)
@pytest.mark.promise
def test_every_gossip_method_reaches_its_budget(galampi, small_job, tmp_path, method) -> None:
    out = tmp_path / "run"
    settings = ["--gossip.method", method, "--total_env_steps", 8000]
    if method in ("push-sum", "gala"):
        # A rank reads no messages while it saves. If two slow saves alternate, each rank misses 50 updates or more.
        settings += ["--checkpoint.every_updates", 10**6]
    code, output, errors = galampi("train", small_job, "--out", out, *settings, ranks=2).finish()
    assert code == 0, errors
    assert f"finished: {out}" in output
    assert_sound(out, num_ranks=2, status="finished")
    steps = [int(rank.updates["env_steps"][-1]) for rank in open_run(out).ranks]
    # Ranks overshoot the budget only by the updates they make before they learn that it is spent.
    assert 8000 <= sum(steps) < 8000 + 1000
    assert parse_job(open_run(out).job_toml, "job.h5").gossip.method == method


@pytest.mark.one_mpi
@pytest.mark.more
def test_one_rank_is_reproducible_and_needs_no_mpirun(galampi, small_job, tmp_path) -> None:
    parameters, short = [], ("--total_env_steps", 2000, "--device", "cpu")
    for out in (tmp_path / "a", tmp_path / "b"):
        code, output, errors = galampi("train", small_job, "--out", out, *short, ranks=None).finish()
        assert code == 0, errors
        assert all(line.startswith("[rank 0 of 1]") for line in errors.splitlines()), "a library prints"
        assert "push-sum weights" not in output
        assert load_checkpoint(out / "checkpoint/rank-0000.h5")["weight"] == 1
        # Training on a processor asks no GPU for its energy.
        assert "NVML" not in open_run(out).ranks[0].attributes["energy_unread"]
        parameters.append(load_checkpoint(out / "checkpoint/rank-0000.h5")["learner"]["z"].tobytes())
    assert parameters[0] == parameters[1]


# Run galampi without core affinity and fallocate, as on macOS, and with a umask that makes files group-writable.
NO_AFFINITY_PROGRAM = """
import os, sys
os.umask(0o002)
del os.sched_getaffinity, os.sched_setaffinity, os.posix_fallocate
from galampi.__main__ import main
sys.exit(main())
"""


@pytest.mark.one_mpi
@pytest.mark.slow
def test_train_respects_the_umask_and_needs_no_core_affinity(small_job, tmp_path) -> None:
    """Every user with write permission under the umask can resume the run."""
    out = tmp_path / "run"
    train = ("train", small_job, "--out", out, "--total_env_steps", "4000")
    done = subprocess.run(
        [sys.executable, "-c", NO_AFFINITY_PROGRAM, *train],
        capture_output=True,
        text=True,
        timeout=DEADLOCK_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    paths = [out, *out.rglob("*")]
    assert {"lock", "job.h5", "rank-0000.h5", "checkpoint"} <= {path.name for path in paths}
    for path in paths:
        assert path.stat().st_mode & 0o777 == (0o775 if path.is_dir() else 0o664), path


@pytest.mark.one_mpi
@pytest.mark.slow
def test_progress_explains_a_missing_return(small_job, tmp_path) -> None:
    environment = "support.faulty_env:Endless-v0"
    # Print a progress line at every update.
    code = (
        "import sys; from galampi.training.output import progress_line; progress_line._LINE_PERIOD_S = 0.0\n"
        "from galampi.__main__ import main; sys.exit(main())"
    )
    train = ("train", small_job, "--out", tmp_path / "run", "--environment.id", environment, "--total_env_steps", "400")
    python_path = f"{Path(__file__).parents[1]}:{os.environ.get('PYTHONPATH', '')}"
    done = subprocess.run(
        [sys.executable, "-c", code, *train],
        env={**os.environ, "PYTHONPATH": python_path},
        capture_output=True,
        text=True,
        timeout=DEADLOCK_S,
        check=True,
    )
    assert "  mean return       - (no episode has ended)\n" in done.stdout
    assert "  reward " in done.stdout


@pytest.mark.one_mpi
@pytest.mark.promise
def test_atari_trains_by_a2c_and_push_sum(galampi, tmp_path) -> None:
    out = tmp_path / "run"
    code, _, errors = galampi(
        "train", "pong", "--out", out, "--environment.num_envs", 2, "--total_env_steps", 600
    ).finish()
    assert code == 0, errors
    assert_sound(out, num_ranks=2, status="finished")
    run = open_run(out)
    job = parse_job(run.job_toml, "job.h5")
    assert (job.environment.id, job.learner.preset, job.gossip.method) == ("ALE/Pong-v5", "a2c", "push-sum")
    assert all(rank.updates["sent"][-1] > 0 for rank in run.ranks if rank.updates.num_rows > 1)


@pytest.fixture(scope="module")
def solved(tmp_path_factory) -> tuple[Path, str]:
    """Train CartPole on two ranks; return the run folder and the output."""
    out = tmp_path_factory.mktemp("cartpole") / "run"
    options = ("--out", out, "--total_env_steps", 150_000, "--gossip.repeatable", "true")
    code, output, errors = Command("train", JOBS / "cartpole.toml", *options).finish()
    assert code == 0, errors
    return out, output


@pytest.mark.library("training")
@pytest.mark.one_mpi
@pytest.mark.promise
def test_cartpole_is_solved_by_two_ranks(solved) -> None:
    out, output = solved
    run = open_run(out)
    assert np.mean([rank.episodes["return"][-50:] for rank in run.ranks]) >= 475, output


@pytest.mark.one_mpi
@pytest.mark.promise
def test_solved_cartpole_scores_in_evaluation(solved) -> None:
    out, _ = solved
    output = run_here("evaluate", out)
    played = load_evaluation(out / "evaluation.h5").episodes
    assert list(played) == ["sample", "greedy"]
    for episodes in played.values():
        assert len(episodes["return"]) == 10
        assert episodes["return"].mean() >= 475, output
        assert f"mean {episodes['return'].mean():.2f}" in output


@pytest.mark.more
@pytest.mark.one_mpi
@pytest.mark.promise
def test_no_arguments_train_by_a2c_and_push_sum_and_name_the_next_commands(galampi, tmp_path) -> None:
    code, output, errors = galampi(cwd=tmp_path).finish()
    assert code == 0, errors
    (out,) = (tmp_path / "runs").iterdir()
    job = parse_job(open_run(out).job_toml, "run")
    assert (job.learner.preset, job.gossip.method, job.gossip.topology) == ("a2c", "push-sum", "exponential")
    assert output.endswith(
        f"-m galampi report {out}\n  train Pong           mpirun -n 2 python -m galampi train pong\n"
    )


@pytest.mark.more
@pytest.mark.one_mpi
@pytest.mark.promise
def test_job_without_arguments_is_solved(galampi, tmp_path) -> None:
    code, output, errors = galampi("train", "cartpole-a2c", "--out", tmp_path, "--gossip.repeatable", "true").finish()
    assert code == 0, errors
    assert open_run(tmp_path).ranks[0].episodes["return"][-100:].mean() >= 475, output
    assert "next:" not in output


@pytest.mark.more
@pytest.mark.one_mpi
@pytest.mark.promise
def test_default_settings_calm_the_film(galampi, tmp_path) -> None:
    options = ("--out", tmp_path, "--total_env_steps", 48_000, "--gossip.repeatable", "true")
    code, output, errors = galampi("train", "falling-film", *options).finish()
    assert code == 0 and "  diagnosis  " not in output, output + errors
    code, output, errors = galampi("evaluate", tmp_path, "--greedy", "--episodes", 3, ranks=None).finish()
    assert code == 0, errors
    policy, zero = load_evaluation(tmp_path / "evaluation.h5").comparison
    assert policy.mean("return") > zero.mean("return") / 2, output


@pytest.mark.promise
def test_training_continues_beside_a_suspended_rank(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", 10**9)
    wait_for(lambda: len(command.ranks()) == 2 and (out / "rank-0001.h5").exists())
    num_rows = lambda rank: open_run(out).ranks[rank].updates.num_rows  # noqa: E731
    wait_for(lambda: min(num_rows(0), num_rows(1)) > 100)
    stopped = next(p for p in command.ranks() if rank_of(p) == 1)
    stopped.suspend()
    num_rows_at_stop, seen = num_rows(1), {num_rows(0)}
    # A blocked rank could still flush its buffered rows once, so wait for several flushes.
    wait_for(lambda: seen.add(num_rows(0)) or len(seen) > 5)
    assert num_rows(1) == num_rows_at_stop
    stopped.resume()
    wait_for(lambda: num_rows(1) > num_rows_at_stop + 100)
    times, others = (rank.updates["time_s"] for rank in open_run(out).ranks)
    command.kill()
    # The gap in the stopped rank's rows is the time it was stopped.
    gap = int(np.diff(others).argmax())
    during = np.count_nonzero((times > others[gap]) & (times < others[gap + 1]))
    print(f"updates of rank 0 while rank 1 is stopped: {during}")
    assert during > 20


@pytest.mark.more
@pytest.mark.one_mpi
def test_documented_script_trains(tmp_path) -> None:
    documented = (Path(__file__).parents[2] / "docs/reference/python.md").read_text().split("```python\n")
    (example,) = [block.split("```")[0] for block in documented if "import load_job, train" in block]
    short = example.replace('"3"}', '"3", "total_env_steps": "4000"}')
    assert short != example
    (tmp_path / "script.py").write_text(short)
    done = subprocess.run(
        ["mpirun", "-n", "2", sys.executable, "script.py"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=DEADLOCK_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert_sound(tmp_path / "runs/cartpole-3", num_ranks=2, status="finished")
    # Each rank prints one number; both may land on one line.
    assert re.fullmatch(r"[\d.\s]+", done.stdout)
    assert done.stdout.count(".") == 2


@pytest.mark.one_mpi
@pytest.mark.slow
def test_job_file_may_be_a_pipe(galampi, tmp_path) -> None:
    pipe, out = tmp_path / "job.toml", tmp_path / "run"
    os.mkfifo(pipe)
    command = galampi("train", pipe, "--out", out)
    pipe.write_text("total_env_steps = 2000\n" + SMALL_JOB.replace("[learner]", "[learner]\ngamma = 0.5"))
    code, output, errors = command.finish()
    assert code == 0, output + errors
    assert_sound(out, num_ranks=2, status="finished")
    assert "gamma = 0.5" in open_run(out).job_toml


SCRIPT = """
from mpi4py import MPI

from galampi import load_job, train

train(load_job("cartpole", {settings}), "run")
"""


def script(folder, settings, *launcher) -> subprocess.CompletedProcess[str]:
    """Run a training script that has no `__main__` guard."""
    (folder / "script.py").write_text(SCRIPT.replace("{settings}", settings))
    command = [*launcher, sys.executable, "script.py"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=DEADLOCK_S, check=False)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_ranks_with_different_jobs_are_refused(tmp_path) -> None:
    done = script(tmp_path, '{"learner.gamma": f"0.{9 - MPI.COMM_WORLD.rank}"}', "mpirun", "-n", "2")
    assert done.returncode != 0
    assert "rank 1 has another job than rank 0: learner.gamma is 0.8; must be 0.9" in done.stderr
    assert not (tmp_path / "run/job.h5").exists()


FAILING_SCRIPT = """
import gymnasium as gym
from mpi4py import MPI

from galampi import load_job, train
from galampi.training import loop

if MPI.COMM_WORLD.rank == 1:
    update = loop._update
    loop._update = lambda rank, *given, **named: update(rank, *given, **named) if rank.counters.update < 50 else 1 / 0
train(load_job("cartpole", {"total_env_steps": 10**12, "gossip.method": "none"}), "run", quiet=True)
"""


@pytest.mark.more
@pytest.mark.one_mpi
def test_failed_rank_of_a_script_ends_the_job(tmp_path) -> None:
    (tmp_path / "script.py").write_text(FAILING_SCRIPT)
    command = ["mpirun", "-n", "2", sys.executable, "script.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLOCK_S, check=False)
    assert done.returncode != 0
    assert "[rank 1] ZeroDivisionError: division by zero" in done.stderr
    assert open_run(tmp_path / "run").status == "failed"


@pytest.mark.one_mpi
@pytest.mark.slow
def test_async_simulators_do_not_run_an_unguarded_script_again(tmp_path) -> None:
    done = script(tmp_path, '{"environment.vectorization": "async", "total_env_steps": 2000}')
    assert done.returncode == 0, done.stderr
    assert open_run(tmp_path / "run").status == "finished"
