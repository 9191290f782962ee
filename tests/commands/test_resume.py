"""Runs that are killed, signalled and resumed."""

import random
import shutil
import signal
import subprocess
import sys
import time

import numpy as np
import pytest
from support.commands import assert_sound, has_trained, newest_checkpoint, rank_of, wait_for
from support.limits import DEADLOCK_S

from galampi.analysis.mean_returns import episodes
from galampi.policies.stored_policy import find_policy
from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint
from galampi.results.job_file import JobFile
from galampi.results.writer import RankWriter


def checkpoints(out):
    return sorted((out / "checkpoint").glob("rank-*.h5"))


@pytest.mark.library("kill and resume")
@pytest.mark.promise
def test_repeated_kill_and_resume_loses_no_rows(galampi, small_job, tmp_path) -> None:
    out, num_kills = tmp_path / "run", 2
    chance = random.Random(1)
    kept: list[dict[str, np.ndarray]] = [{}, {}]
    for kill in range(num_kills):
        resume = ["--resume"] if kill else []
        command = galampi("train", small_job, "--out", out, "--total_env_steps", 10_000_000, *resume)
        wait_for(lambda command=command: (out / "job.h5").exists() and len(command.ranks()) == 2)
        before = [path.stat().st_mtime_ns for path in checkpoints(out)]
        # Kill at a random time after both ranks have saved a new checkpoint.
        wait_for(
            lambda before=before: (
                len(checkpoints(out)) == 2 and all(p.stat().st_mtime_ns not in before for p in checkpoints(out))
            )
        )
        time.sleep(chance.uniform(0, 0.5))
        command.kill()
        assert open_run(out).status == "running"
        for rank in open_run(out).ranks:
            saved = newest_checkpoint(out, rank.rank)
            rows = saved["position"]["num_updates"]
            updates = rank.updates["update"]
            # No row before the checkpoint is lost, and no row of an earlier start is duplicated or changed.
            assert len(updates) >= rows
            np.testing.assert_array_equal(updates, np.arange(1, len(updates) + 1))
            assert updates[rows - 1] == saved["counters"]["update"]
            for name, values in kept[rank.rank].items():
                np.testing.assert_array_equal(rank.updates[name][: len(values)], values)
            kept[rank.rank] = {
                name: rank.updates[name][:rows] for name in ("env_steps", "time_s", "grad_norm", "weight")
            }
    total = sum(newest_checkpoint(out, rank)["counters"]["env_steps"] for rank in (0, 1))
    budget = total + 5000
    code, _, errors = galampi("train", small_job, "--out", out, "--total_env_steps", budget, "--resume").finish()
    assert code == 0, errors
    assert_sound(out, num_ranks=2, status="finished")
    run = open_run(out)
    assert sum(int(rank.updates["env_steps"][-1]) for rank in run.ranks) >= budget
    assert len(run.ranks[0].restarts["restart"]) == num_kills
    assert run.ranks[0].restarts["weights_restarted"].all()


@pytest.mark.library("signals")
@pytest.mark.parametrize(
    "number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=[pytest.mark.one_mpi, pytest.mark.slow])]
)
@pytest.mark.promise
def test_signal_to_one_rank_saves_and_stops_all(galampi, small_job, tmp_path, number) -> None:
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", 10_000_000, "--quiet")
    wait_for(lambda: has_trained(out))
    next(p for p in command.ranks() if rank_of(p) == 1).send_signal(number)
    code, output, errors = command.finish()
    assert code == 3, output + errors
    assert_sound(out, num_ranks=2, status="stopped")
    stopped_at = [load_checkpoint(path) for path in checkpoints(out)]
    assert all(saved["exact"] for saved in stopped_at)

    # Push-sum weights and counters continue from the checkpoints.
    total = sum(saved["counters"]["env_steps"] for saved in stopped_at)
    code, _, errors = galampi("--out", out, "--resume", "--total_env_steps", total + 4000).finish()
    assert code == 0, errors
    assert_sound(out, num_ranks=2, status="finished")
    for rank, saved in zip(open_run(out).ranks, stopped_at, strict=True):
        assert rank.restarts["update"][0] == saved["counters"]["update"]
        assert not rank.restarts["weights_restarted"][0]


@pytest.mark.more
def test_signal_stops_allreduce_ranks_at_the_same_update(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", 10_000_000, "--gossip.method", "allreduce")
    wait_for(lambda: has_trained(out))
    next(p for p in command.ranks() if rank_of(p) == 0).send_signal(signal.SIGTERM)
    assert command.finish()[0] == 3
    first, second = (load_checkpoint(path) for path in checkpoints(out))
    assert first["counters"]["update"] == second["counters"]["update"]
    assert first["learner"]["z"].tobytes() == second["learner"]["z"].tobytes()


@pytest.mark.one_mpi
@pytest.mark.more
@pytest.mark.promise
def test_resume_on_fewer_and_more_ranks(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"

    def train(ranks: int, budget: int, *more: str) -> None:
        code, _, errors = galampi(
            "train", small_job, "--out", out, "--total_env_steps", budget, *more, ranks=ranks
        ).finish()
        assert code == 0, errors

    train(3, 6000, "--gossip.repeatable", "true")
    saved = [load_checkpoint(path) for path in checkpoints(out)]
    total = sum(s["counters"]["env_steps"] for s in saved)
    mean = sum(s["weight"] * s["learner"]["z"].astype(np.float64) for s in saved) / 3
    # Steps of this length are lost in rounding, so the parameters stay at their start: the weighted mean.
    train(2, total + 1, "--resume", "--learner.learning_rate", "1e-12")
    size = open_run(out).attributes["num_parameters"]
    distances = [np.linalg.norm((each["learner"]["z"] - mean)[:size]) for each in (*saved, newest_checkpoint(out, 0))]
    assert distances[-1] < 1e-6 * np.linalg.norm(mean[:size]) < min(distances[:-1])
    assert_sound(out, num_ranks=2, status="finished")
    # A user's backup in the checkpoint folder is neither loaded nor deleted.
    copy = out / "checkpoint/rank-0000-old.h5"
    shutil.copy(out / "checkpoint/rank-0000.h5", copy)
    train(3, 12000, "--resume", "--gossip.repeatable", "false")
    assert_sound(out, num_ranks=3, status="finished")
    run = open_run(out)
    # Ranks overshoot the budget by the env steps of which no message has told them yet.
    total = sum(int(rank.updates["env_steps"][-1]) for rank in run.ranks)
    assert total >= 12000
    assert "3 ranks instead of 2" in run.ranks[2].restarts["reason"][-1]
    # Simulate a resume on more ranks that was killed before every rank had saved a checkpoint.
    RankWriter(out / "rank-0003.h5", rank=3).close()
    train(4, total + 2000, "--resume")
    assert_sound(out, num_ranks=4, status="finished")
    assert copy.exists()


@pytest.mark.one_mpi
@pytest.mark.slow
def test_resume_continues_energy_counters(small_job, tmp_path) -> None:
    out = tmp_path / "run"
    # A fake meter whose only source counts 7 J in the first start and 9 J in the second.
    code = (
        "import sys\n"
        "from galampi.training import setup\n"
        "from galampi.__main__ import main\n"
        "class Meter:\n"
        "    unread, sources, due = [], ('package-0',), False\n"
        "    def __init__(self, *, gpus): pass\n"
        "    def start(self): pass\n"
        "    def counted_j(self): return {'package-0': 9.0 if '--resume' in sys.argv else 7.0}\n"
        "setup.EnergyMeter = Meter\n"
        "sys.exit(main())\n"
    )
    for budget, more in ((400, ()), (800, ("--resume",))):
        train = ("train", small_job, "--out", out, "--quiet", "--total_env_steps", str(budget), *more)
        subprocess.run([sys.executable, "-c", code, *train], check=True, timeout=DEADLOCK_S)
    (rank,) = open_run(out).ranks
    assert rank.energy["energy_j"].tolist() == [0, 7, 0, 9]
    assert set(rank.energy["host"]) == {rank.attributes["hostname"]}
    assert rank.energy["time_s"][2] == rank.restarts["time_s"][0]


@pytest.mark.one_mpi
@pytest.mark.slow
def test_resume_keeps_the_mean_return(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    train = ("train", small_job, "--out", out, "--total_env_steps")
    assert galampi(*train, 6000).finish()[0] == 0
    # Add so few env steps that hardly an episode ends after the resume. Count from the files, because ranks may
    # overshoot the budget.
    total = sum(int(rank.updates["env_steps"][-1]) for rank in open_run(out).ranks)
    code, output, errors = galampi(*train, total + 40, "--resume").finish()
    assert code == 0, errors
    ended = episodes(open_run(out))
    assert len(ended.returns) > 100
    count = np.clip(np.count_nonzero(ended.env_steps >= 0.95 * ended.env_steps[-1]), 10, 100)
    mean = ended.returns[-count:].mean()
    (line,) = [line for line in output.splitlines() if "mean return" in line]
    assert f" {mean:.2f} (last {count} episodes" in line


@pytest.mark.one_mpi
@pytest.mark.slow
def test_max_time_ends_training(galampi, small_job, tmp_path) -> None:
    seconds = 1
    for method in ("push-sum", "allreduce", "none"):
        out = tmp_path / method
        train = ("train", small_job, "--out", out, "--total_env_steps", 1_000_000_000, "--gossip.method", method)
        code, output, errors = galampi(*train, "--max-time-s", seconds).finish()
        assert code == 0, errors
        assert output.startswith("finished: ")
        assert_sound(out, num_ranks=2, status="finished")
        assert all((rank.updates["time_s"] >= seconds).sum() <= 2 for rank in open_run(out).ranks)
    code, output, _ = galampi("train", "--out", out, "--resume").finish()
    assert code == 0
    assert "finished already" in output
    # The job time includes the saves at the end, which may take seconds.
    longer_s = int(max(load_checkpoint(path)["time_s"] for path in checkpoints(out))) + 1
    code, _, errors = galampi("train", "--out", out, "--resume", "--max-time-s", longer_s).finish()
    assert code == 0, errors
    changes = [f"max_time_s 1.0 -> {longer_s}.0"]
    assert all(rank.restarts["changes"].tolist() == changes for rank in open_run(out).ranks)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_train_from_starts_with_a_stored_policy(galampi, small_job, tmp_path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    assert galampi("train", small_job, "--out", old, "--total_env_steps", 2000, ranks=None).finish()[0] == 0
    mean = find_policy(old).z
    arguments = ("--total_env_steps", 8, "--learner.rollout_length", 1, "--seed", 5, "--learner.learning_rate", 1e-9)
    code, _, errors = galampi("train", small_job, "--out", new, "--from", old, *arguments).finish()
    assert code == 0, errors
    # The statistics after the parameters change at any learning rate. The first of them counts updates,
    # and starts again at 2, so that they can adapt to the new task.
    size = open_run(new).attributes["num_parameters"]
    np.testing.assert_allclose(find_policy(new).z[:size], mean[:size], atol=1e-6)
    assert 2 < find_policy(new).z[size] < mean[size]
    run = open_run(new)
    assert run.attributes["origin"] == str(old)
    assert run.attributes["origin_env_steps"] >= 2000
    # One rank may take all 8 env steps before the other begins.
    assert {rank.updates["update"][0] for rank in run.ranks if rank.updates.num_rows} == {1}
    again = galampi("train", "--out", new, "--resume", "--total_env_steps", 400)
    assert again.finish()[0] == 0
    resumed_attributes = open_run(new).attributes
    assert resumed_attributes["num_restarts"] == 1
    assert all(resumed_attributes[key] == run.attributes[key] for key in run.attributes if key.startswith("origin"))
    for more, words in (
        (("--resume",), "--from starts a new run and --resume continues one"),
        (("--network.hidden_sizes", "[32]"), "its network.hidden_sizes is [64, 64]; this job's is [32]"),
    ):
        out = new if more == ("--resume",) else tmp_path / "third"
        code, _, errors = galampi("train", small_job, "--out", out, "--from", old, *more, ranks=None).finish()
        assert code == 2
        assert words in errors
        assert len([line for line in errors.splitlines() if line.startswith("galampi: ")]) == 1


@pytest.mark.one_mpi
@pytest.mark.slow
def test_resume_of_a_finished_run_does_nothing(galampi, small_job, tmp_path) -> None:
    out = tmp_path / "run"
    arguments = ("train", small_job, "--out", out, "--total_env_steps", 1000)
    assert galampi(*arguments, ranks=None).finish()[0] == 0
    # Simulate a kill between the last checkpoint and the change of the status.
    JobFile.set_status(out, "running")
    code, output, _ = galampi(*arguments, "--resume", ranks=None).finish()
    assert code == 0
    assert "finished already" in output
    assert open_run(out).status == "finished"


CURRICULUM = """
import gymnasium as gym, numpy as np

class Curriculum(gym.Env):
    '''Episodes of 10 steps, whose return is the number of env steps of the job when they began.'''

    observation_space = gym.spaces.Box(-1, 1, (1,), np.float32)
    action_space = gym.spaces.Discrete(2)
    job_env_steps = 0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.level, self.steps = self.job_env_steps, 0
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.steps += 1
        return np.zeros(1, np.float32), self.level / 10, self.steps == 10, False, {}
"""


@pytest.mark.more
@pytest.mark.one_mpi
def test_resume_keeps_env_steps_of_a_curriculum(galampi, tmp_path) -> None:
    (tmp_path / "curriculum.py").write_text(CURRICULUM)
    out = tmp_path / "run"
    train = ("train", "--out", out, "ppo", "--environment.id", "curriculum:Curriculum", f"--modules_folder={tmp_path}")
    sizes = ("--environment.num_envs", 2, "--learner.rollout_length", 10, "--learner.num_minibatches", 1)
    code, _, errors = galampi(*train, *sizes, "--total_env_steps", 1000, ranks=1).finish()
    assert code == 0, errors
    code, _, errors = galampi(*train, *sizes, "--total_env_steps", 1200, "--resume", ranks=1).finish()
    assert code == 0, errors
    levels = open_run(out).ranks[0].episodes["return"].round().tolist()
    assert levels == sorted(levels)
    assert levels.count(0) == 2  # The first episode of each simulator, before the resume.
    assert levels[-1] > 1000
