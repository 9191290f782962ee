"""Stable-Baselines3 runs in an experiment, with a stub program that generates the episodes."""

import sys
from pathlib import Path

import pytest

pytest.importorskip("matplotlib")

from sb3_runs import train_with_sb3, translate_job

from galampi.analysis.experiments.run_record import read_record
from galampi.analysis.experiments.tables import format_outcome
from galampi.errors import UserError
from galampi.job import load_job
from galampi.job.shipped_files import find_job
from galampi.launch.plans.plan import plan_results, read_plan
from galampi.launch.plans.plan_records import read_outcome
from galampi.launch.plans.train_plan import train_plan

CARTPOLE = Path(__file__).parents[1] / "launch/plans/cartpole.toml"
PLAN = f"""
claim = "a"
refuted_if = "b"
job = "{CARTPOLE}"
num_ranks = 4
compared = "gossip.method"
baseline = "stable-baselines3"
threshold = 100.0
seeds = [1, 2]
[settings]
total_env_steps = 1000
[axes]
"gossip.method" = ["stable-baselines3"]
[cases.stable-baselines3]
"gossip.method" = "push-sum"
sb3 = {{}}
[tuning]
key = "learner.learning_rate"
factors = [0.5, 2.0]
seeds = [9]
"""
# The stub's first return is its seed; later returns grow with the learning rate.
PROGRAM = """#!{python}
import json, sys
asked = json.loads(sys.argv[2])
returns = [asked["seed"]] + [1e5 * asked["options"]["learning_rate"]] * 19
print(json.dumps({{"env_steps": list(range(50, 1050, 50)), "returns": returns, "times_s": list(range(20)),
                  "cpu_s": list(range(0, 40, 2)), "version": "1.2", "duration_s": 3.0, "num_env_steps": 990}}))
"""


@pytest.fixture
def program(tmp_path):
    """Return the path of a stub for the Python interpreter that has Stable-Baselines3."""
    path = tmp_path / "python"
    path.write_text(PROGRAM.format(python=sys.executable))
    path.chmod(0o755)
    return path


def test_job_is_translated() -> None:
    job = load_job(CARTPOLE, {"environment.num_envs": "16", "seed": "7", "learner.rollout_length": "8"})
    asked = translate_job(job, 4)
    assert (asked["environment"], asked["num_envs"], asked["seed"]) == ("CartPole-v1", 64, 7)
    # The job's rate is for 16 simulators, and grows with the root of their number.
    assert asked["options"]["learning_rate"] == pytest.approx(2e-3 * 2)
    assert asked["is_rate_falling"]
    assert (asked["options"]["n_steps"], asked["options"]["ent_coef"], asked["reward_scale"]) == (8, 0.0, 0.02)
    unscaled = load_job(CARTPOLE, {"learner.learning_rate_scaling": "none"})
    assert translate_job(unscaled, 4)["options"]["learning_rate"] == 2e-3


@pytest.mark.parametrize(
    ("job", "settings", "message"),
    [
        (
            CARTPOLE,
            {"learner.optimizer": "adam"},
            "optimizer is 'adam'; must be 'rmsprop' for runs of Stable-Baselines3",
        ),
        (CARTPOLE, {"network.recurrent": "gru"}, "network.recurrent is 'gru'"),
        (find_job("quick-start"), {}, "environment.id is 'ALE/"),
    ],
)
def test_settings_that_cannot_be_translated_are_refused(job, settings, message) -> None:
    with pytest.raises(UserError, match=message):
        translate_job(load_job(job, settings), 4)


def test_runs_of_stable_baselines3_are_tuned_and_recorded(tmp_path, program, capsys) -> None:
    (tmp_path / "plan.toml").write_text(PLAN)
    plan = read_plan(tmp_path)
    assert {run.sb3 == {} for run in plan_results(plan, tmp_path, {}).values()} == {True}
    assert train_plan(plan, tmp_path, tmp_path / "runs", 1) == 0
    assert "benchmarks/sb3_runs.py" in capsys.readouterr().out
    train_with_sb3(tmp_path, program)
    kept = read_record(tmp_path / "results/method-stable-baselines3_seed-2.h5")
    assert kept.last_returns[0] == 2
    # Twice the job's rate, for 32 simulators.
    assert kept.last_returns[-1] == pytest.approx(1e5 * 2 * 2e-3 * 2**0.5)
    assert (kept.about["stable_baselines3_version"], kept.about["duration_s"], kept.env_steps) == ("1.2", 3.0, 990)
    assert (kept.seconds_at(1000), kept.seconds_at(1000, "cpu_s")) == (19, 38)
    lines = [
        line
        for line in format_outcome(read_outcome(plan, tmp_path)).splitlines()
        if line.startswith("  stable-baselines3")
    ]
    assert lines[0].split()[1:3] == ["2", "2"]
    assert lines[0].split()[-1] == "-"  # The library records no effective step.
    # Recorded runs are not trained again, so the program is not needed.
    train_with_sb3(tmp_path, tmp_path / "missing")


def test_error_of_the_program_is_reported(tmp_path, program) -> None:
    program.write_text(f"#!{sys.executable}\nraise ImportError('No module named stable_baselines3')\n")
    (tmp_path / "plan.toml").write_text(PLAN)
    with pytest.raises(UserError, match="ended with 1: ImportError: No module named stable_baselines3"):
        train_with_sb3(tmp_path, program)
    assert not list(tmp_path.glob("*/*.h5"))


def test_case_gives_the_learner_and_the_job_gives_the_task(tmp_path, program) -> None:
    case = 'sb3 = { algorithm = "PPO", options.learning_rate = 0.5 }\n'
    text = PLAN.partition("sb3 = ")[0].replace("[settings]", '[settings]\n"learner.optimizer" = "adam"') + case
    (tmp_path / "plan.toml").write_text(text.replace(str(CARTPOLE), "cartpole"))
    plan = read_plan(tmp_path)
    run = plan_results(plan, tmp_path, {})["method-stable-baselines3_seed-2"]
    asked = translate_job(run.job, run.num_ranks, run.sb3)
    assert (asked["algorithm"], asked["options"], asked["seed"]) == ("PPO", {"learning_rate": 0.5}, 2)
    train_with_sb3(tmp_path, program)
    assert read_record(tmp_path / "results/method-stable-baselines3_seed-2.h5").seconds_at(500) == 9
    (tmp_path / "plan.toml").write_text((tmp_path / "plan.toml").read_text().replace("0.5", "0.25"))
    with pytest.raises(UserError, match=r"does not fit the plan: sb3 is .*0\.5.*; the plan has .*0\.25"):
        read_outcome(read_plan(tmp_path), tmp_path)
