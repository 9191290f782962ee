"""The shipped learners of the user on several ranks: killed, resumed, evaluated, reported and exported."""

import gymnasium as gym
import numpy as np
import pytest
from support.commands import FOREVER, newest_checkpoint, run_here, wait_for

from galampi import load_policy, open_run
from galampi.results.evaluation import load_evaluation

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]
SOON = "--learner.learning_starts", 16, "--learner.minibatch_size", 16


def succeed(command):
    code, _, errors = command.finish()
    assert code == 0, errors
    return errors


@pytest.mark.parametrize(("name", "environment"), [("pendulum-sac", "Pendulum-v1"), ("cartpole-dqn", "CartPole-v1")])
@pytest.mark.promise
def test_example_survives_a_kill_and_resumes_on_two_ranks(galampi, tmp_path, name, environment):
    out, often = tmp_path / "run", ("--checkpoint.every_updates", 40, "--checkpoint.keep_every_updates", 40)
    command = galampi("train", name, *SOON, *often, "--total_env_steps", FOREVER, "--out", out, ranks=4)
    wait_for(lambda: len(list(out.glob("kept/update-00000080/rank-*.h5"))) == 4 or command.process.poll() is not None)
    command.kill()
    num_stored = len(open_run(out).transitions()["reward"])
    num_steps = min(newest_checkpoint(out, rank)["learner"]["num_steps"].item() for rank in range(4))

    errors = succeed(galampi("train", "--resume", "--out", out, "--total_env_steps", num_stored + 40, ranks=2))
    assert f"continuing from env step {num_stored:,}; 0 env steps" in errors
    assert f"] {num_stored:,} stored transitions are loaded" in errors
    run = open_run(out)
    assert (run.status, run.num_ranks) == ("finished", 2)
    assert newest_checkpoint(out, 1)["learner"]["num_steps"].item() > num_steps > 0

    assert "random" in run_here("evaluate", out, "--greedy", "--episodes", 2, "--against", "random")
    run_here("report", out)
    assert "loss" in (text := (out / "report/index.html").read_text()) and 'id="job1-objective-' in text
    run_here("export", out, "--policy", tmp_path / "policy.safetensors", "--onnx-raw", tmp_path / "policy.onnx")
    observations = np.array([gym.make(environment).reset(seed=seed)[0] for seed in range(5)])
    session = pytest.importorskip("onnxruntime").InferenceSession(tmp_path / "policy.onnx")
    (actions,) = session.run(["action"], {"observation": observations})
    np.testing.assert_allclose(actions, load_policy(out, greedy=True)(observations), atol=1e-5)


def test_ranks_of_allreduce_stay_equal_after_a_resume_from_checkpoints_of_different_ages(galampi, tmp_path):
    options = *SOON, "--gossip.method", "allreduce", "--checkpoint.keep_every_updates", 30, "--out", tmp_path
    succeed(galampi("train", "pendulum-sac", *options, "--total_env_steps", 80))
    (tmp_path / "kept/update-00000030/rank-0001.h5").replace(tmp_path / "checkpoint/rank-0001.h5")
    succeed(galampi("train", "--resume", "--out", tmp_path, "--total_env_steps", 120))
    first, second = (newest_checkpoint(tmp_path, rank)["learner"] for rank in range(2))
    for name in ("z", "objective", "optimizer_moments", "num_steps"):
        np.testing.assert_array_equal(first[name], second[name], name)


def test_sweep_refuses_a_misspelt_setting_before_any_run(galampi, tmp_path):
    code, _, errors = galampi("sweep", tmp_path, "pendulum-sac", "--sweep", "learner.taus=1,2", ranks=None).finish()
    assert (code, list(tmp_path.iterdir())) == (2, [])
    assert "did you mean 'learner.tau'?" in errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "env_steps", "min_return"), [("pendulum-sac", 8000, -200), ("cartpole-dqn", 25_000, 400)]
)
def test_example_learns_on_four_ranks(galampi, tmp_path, name, env_steps, min_return):
    options = "--total_env_steps", env_steps, "--gossip.repeatable", "true"
    succeed(galampi("train", name, *options, "--out", tmp_path, ranks=4))
    run_here("evaluate", tmp_path, "--greedy", "--episodes", 100)
    assert load_evaluation(tmp_path / "evaluation.h5").episodes["greedy"]["return"].mean() > min_return
