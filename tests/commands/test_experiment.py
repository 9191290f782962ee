"""The `experiment` command: trained, interrupted, continued and computed from its records."""

import shutil
import signal

import pytest

pytest.importorskip("matplotlib")

from speedup import show_speedup
from support.commands import wait_for

from galampi.analysis.experiments.run_record import read_record

pytestmark = pytest.mark.more

PLAN = """
claim = "a"
refuted_if = "b"
job = "cartpole"
num_ranks = 2
compared = "gossip.method"
baseline = "allreduce"
threshold = 20.0
seeds = [1, 2]
[settings]
total_env_steps = 6000
[axes]
"gossip.method" = ["push-sum", "allreduce"]
"""


@pytest.mark.one_mpi
@pytest.mark.slow
def test_interrupted_experiment_continues(galampi, tmp_path) -> None:
    folder, runs = tmp_path / "plan", tmp_path / "runs"
    folder.mkdir()
    (folder / "plan.toml").write_text(PLAN)
    command = galampi("experiment", folder, "--runs", runs, ranks=None)
    wait_for(lambda: list((folder / "results").glob("*.h5")))
    command.process.send_signal(signal.SIGTERM)
    code, output, errors = command.finish()
    assert code == 3, output + errors
    kept = set((folder / "results").glob("*.h5"))
    assert 1 <= len(kept) < 4
    times = {path: path.stat().st_mtime_ns for path in kept}

    # Runs with stored results are not trained again, even with another `--runs` folder.
    picture = tmp_path / "picture.png"
    command = galampi("experiment", folder, "--runs", tmp_path / "others", "--picture", picture, ranks=None)
    code, output, errors = command.finish()
    assert code == 0, output + errors
    assert len(list((tmp_path / "others/results/jobs").iterdir())) == 4 - len(kept)
    assert all(path.stat().st_mtime_ns == time for path, time in times.items())
    assert "4 of 4 runs, 2 ranks each" in output
    assert len((folder / "results/SHA256SUMS").read_text().splitlines()) == 4
    assert picture.exists()

    code, again, errors = galampi("experiment", folder, ranks=None).finish()
    assert code == 0, errors
    assert output.endswith(again)

    (folder / "plan.toml").write_text(PLAN.replace("6000", "7000").replace("seeds = [1, 2]", "seeds = [1, 2, 3]"))
    again = ("experiment", folder, "--runs", tmp_path / "others")
    code, output, errors = galampi(*again, ranks=None).finish()
    assert code == 2
    assert "does not fit the plan: total_env_steps is 6000; the plan has 7000" in errors
    shutil.rmtree(folder / "results")
    code, output, errors = galampi(*again, ranks=None).finish()
    assert code == 2
    assert "holds runs of another plan" in errors


@pytest.mark.one_mpi
@pytest.mark.slow
def test_speedup_is_measured_in_fresh_episodes(galampi, tmp_path, capsys) -> None:
    (tmp_path / "plan.toml").write_text("""
        claim = "a"
        job = "cartpole"
        num_ranks = 1
        compared = "ranks"
        baseline = "1"
        statistic = "score"
        fresh_episodes = 3
        seeds = [1]
        settings = { total_env_steps = 8000, "checkpoint.keep_every_updates" = 4, "environment.num_envs" = 16 }
        axes.ranks = [1, 2]
        cases.2 = { num_ranks = 2, "gossip.repeatable" = true }  # Both ranks must get beyond a kept checkpoint.
    """)
    command = galampi("experiment", tmp_path, "--runs", tmp_path / "runs", "--picture", tmp_path / "a.png", ranks=None)
    code, output, errors = command.finish()
    assert code == 0, output + errors
    assert "2 of 2 runs, 1 to 2 ranks each" in output
    one, two = (read_record(tmp_path / f"results/ranks-{count}_seed-1.h5") for count in (1, 2))
    assert (one.about["num_ranks"], two.about["num_ranks"], one.fresh_returns.shape[1]) == (1, 2, 3)
    assert one.fresh_at[0] == 0 < one.fresh_at[1] < one.fresh_at[-1] == one.about["env_steps"]
    assert one.fresh_returns[-1].mean() > one.fresh_returns[0].mean()
    assert 0 < two.seconds_at(two.fresh_at[1], "cpu_s") < two.seconds_at(two.fresh_at[-1], "cpu_s")
    show_speedup(tmp_path, tmp_path / "speedup.png")
    assert "return to reach" in capsys.readouterr().out


@pytest.mark.one_mpi
def test_plan_compares_a_setting_of_a_users_learner(galampi, tmp_path) -> None:
    plan = PLAN.replace('"cartpole"', '"pendulum-sac"').replace("6000", "300").replace("num_ranks = 2", "num_ranks = 1")
    (tmp_path / "plan.toml").write_text(plan)
    options = ("--sweep", "learner.tau=0.1", "--sweep", "gossip.method=push-sum", "--array-seeds", 1)
    out = tmp_path / "out"
    code, output, errors = galampi("sweep", out, tmp_path, *options, "--learner.critic_width", 8, ranks=None).finish()
    assert code == 0, output + errors
    code, output, errors = galampi("experiment", out, ranks=None).finish()
    assert code == 0, errors
    assert "1 of 1 runs, 1 rank each" in output
    learner = read_record(out / "results/method-push-sum_tau-0.1_seed-1.h5").job.learner
    assert (learner.tau, learner.critic_width) == (0.1, 8)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_plan_compares_own_method_and_graph_by_task(galampi, tmp_path) -> None:
    (tmp_path / "mine.py").write_text("from galampi.jobs.fedavg import FedAvg\nfrom galampi.jobs.graphs import star\n")
    (tmp_path / "plan.toml").write_text("""
        claim = "a"
        job = "cartpole-a2c"
        num_ranks = 2
        compared = "gossip.method"
        baseline = "none"
        statistic = "methods"
        fresh_episodes = 2
        seeds = [1]
        axes."gossip.method" = ["none", "push-sum", "mine:FedAvg"]
        cases.push-sum."gossip.topology" = "mine:star"
        [settings]
        random_return = 0
        total_env_steps = 4000
        checkpoint.keep_every_updates = 20
        environment.task_placement = "by-rank"
        environment.tasks = [{ name = "gains" }, { name = "loses", kwargs.sutton_barto_reward = true }]
        evaluation.tasks = [{ name = "new", kwargs.sutton_barto_reward = true }]
    """)
    command = galampi("experiment", tmp_path, "--runs", tmp_path / "runs", "--picture", tmp_path / "a.png", ranks=None)
    code, output, errors = command.finish()
    assert code == 0, output + errors
    assert "worst task, mine:FedAvg minus none, 1 seed: 0.00" in output
    names = ("none", "push-sum", "mine-FedAvg")
    alone, *others = (read_record(tmp_path / f"results/method-{name}_seed-1.h5") for name in names)
    for run in (alone, *others):
        # With this reward, an episode that ends early returns -1.
        assert run.task_returns("task_returns")["loses"] == run.task_returns("fresh_task_returns")["loses"] == -1
        assert run.evaluated == pytest.approx((run.task_returns("fresh_task_returns")["gains"] - 1) / 2)
        assert run.task_returns("held_out_returns") == ({} if run is alone else {"new": -1})
        assert (run.total_bytes > 0) == (run is not alone)
