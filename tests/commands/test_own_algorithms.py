"""Whole jobs with their own objective, optimizer or distribution, and a game of several players."""

from pathlib import Path

import pytest
from support.algorithms import ALL_OWN
from support.commands import JOBS, Command, assert_sound, newest_checkpoint

import galampi
from galampi.learning.networks.user_network import from_bytes
from galampi.results.evaluation import load_evaluation

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


def succeed(*arguments, ranks=2):
    code, printed, errors = Command(*arguments, ranks=ranks).finish()
    assert code == 0, errors
    return printed


@pytest.mark.parametrize("method", ["push-sum", pytest.param("allreduce", marks=pytest.mark.slow)])
@pytest.mark.promise
def test_own_modules_train_and_resume_on_another_number_of_ranks(tmp_path, method):
    settings = ALL_OWN | {"environment.id": "Taxi-v4", "environment.num_envs": 2, "network.recurrent": "gru"}
    settings |= {"learner.rollout_length": 8, "gossip.method": method, "modules_folder": Path(__file__).parents[1]}
    settings |= {"learner.objective": "support.algorithms:Marked"}
    options = [word for key, value in settings.items() for word in (f"--{key}", value)]
    succeed("train", "ppo", *options, "--total_env_steps", 400, "--out", tmp_path)
    before = [newest_checkpoint(tmp_path, rank)["learner"] for rank in range(2)]
    (*weights, mark), (*other_weights, _) = (each["objective"] for each in before)
    # Gossip averages parameters, so only it brings the mark to rank 0. allreduce averages gradients.
    assert (0 < mark <= 1) == (method == "push-sum")
    assert (weights == other_weights) or method != "allreduce"
    assert sum(num_steps for _, num_steps in map(count_calls_and_steps, before)) > 100
    num_rows = galampi.open_run(tmp_path).ranks[0].updates.num_rows
    succeed("train", "--resume", "--total_env_steps", 600, "--out", tmp_path, ranks=1)
    assert_sound(tmp_path, num_ranks=1, status="finished")
    # Objective and optimizer continue the counts of one rank; ranks take different numbers of steps.
    counts = dict(map(count_calls_and_steps, before))
    num_calls, num_steps = count_calls_and_steps(newest_checkpoint(tmp_path, 0)["learner"])
    first_call = galampi.open_run(tmp_path).ranks[0].updates["objective.num_calls"][num_rows]
    num_earlier = first_call - (4.5 if method == "allreduce" else 1)  # allreduce records the mean of its 8 steps.
    assert num_steps - counts[num_earlier] == num_calls - num_earlier > 0


def count_calls_and_steps(learner):
    buffers, optimizers = (from_bytes(learner[name]) for name in ("objective_buffers", "optimizer_state"))
    return int(buffers["num_calls"]), int(optimizers[0]["state"][0]["step"])


@pytest.mark.parametrize(
    ("name", "num_ranks", "min_return"),
    [
        ("mountain-car-cloning", 2, -170),
        pytest.param("cartpole-kl", 2, 300, marks=pytest.mark.slow),
        pytest.param("mountain-car-rnd", 4, 0.5, marks=pytest.mark.slow),
        pytest.param("pendulum-beta", 2, -500, marks=pytest.mark.slow),
        pytest.param("cartpole-muon", 2, 200, marks=pytest.mark.slow),
    ],
)
def test_shipped_example_learns(tmp_path, name, num_ranks, min_return):
    succeed("train", name, "--gossip.repeatable", "true", "--out", tmp_path, ranks=num_ranks)
    assert galampi.final_return(tmp_path)[0] > min_return


@pytest.mark.parametrize(
    "module", ["kl_penalty", "distillation", "beta_actions", "muon_hidden", "cloning", "log_barrier"]
)
def test_example_is_short_and_in_the_manual(module):
    assert len((JOBS / f"{module}.py").read_text().splitlines()) <= 50
    assert f"../jobs/{module}.py" in (JOBS.parent / "docs/extending.md").read_text()


@pytest.mark.slow
def test_players_learn_to_spread(tmp_path):
    succeed("train", "simple-spread", "--total_env_steps", 80_000, "--out", tmp_path)
    succeed("train", "--resume", "--total_env_steps", 150_000, "--out", tmp_path)
    succeed("evaluate", tmp_path, "--episodes", 300, "--sample", ranks=None)
    # Random play has -26; the mean of 100 games has a standard error of 0.7.
    assert load_evaluation(tmp_path / "evaluation.h5").episodes["sample"]["return"].mean() > -23


def test_submit_refuses_a_faulty_objective_before_the_queue(tmp_path):
    options = ["--environment.id", "CartPole-v1", "--modules_folder", Path(__file__).parents[1], "--dry-run"]
    options += ["--learner.objective", "support.algorithms:Faulty", "--learner.objective_kwargs", '{fault = "nan"}']
    code, printed, errors = Command("submit", "cartpole", *options, ranks=None, cwd=tmp_path).finish()
    assert (code, printed) == (2, "")
    assert (
        errors
        == "galampi: learner.objective is 'support.algorithms:Faulty', which returns the loss nan; must be finite\n"
    )
