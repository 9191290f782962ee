"""Custom and recurrent networks in whole commands."""

from pathlib import Path

import numpy as np
import pytest
from support.commands import run_here

from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint
from galampi.results.evaluation import load_evaluation

pytestmark = pytest.mark.more

ROOT = Path(__file__).parents[2]


def returns_of(out) -> np.ndarray:
    return np.concatenate([rank.episodes["return"][-50:] for rank in open_run(out).ranks])


@pytest.mark.one_mpi
@pytest.mark.slow
def test_documented_network_learns(galampi, tmp_path) -> None:
    text = (ROOT / "docs/extending.md").read_text()
    module, job = (text.split(f"```{language}\n")[1].split("```")[0] for language in ("python", "toml"))
    (tmp_path / "my_nets.py").write_text(module)
    (tmp_path / "job.toml").write_text(job)
    code, output, errors = galampi("train", tmp_path / "job.toml", "--out", tmp_path / "run").finish()
    assert code == 0, output + errors
    # A random policy has a mean return of 22.
    assert returns_of(tmp_path / "run").mean() > 60
    code, output, errors = galampi("evaluate", tmp_path / "run", "--episodes", "2", ranks=None).finish()
    assert code == 0, output + errors
    assert f"imports the module my_nets from {tmp_path / 'my_nets.py'}" in output + errors


@pytest.mark.one_mpi
@pytest.mark.slow
def test_recurrent_policy_learns_resumes_and_is_evaluated(galampi, tmp_path) -> None:
    for options in (("--total_env_steps", "30_000"), ("--resume", "--total_env_steps", "50_000")):
        code, output, errors = galampi("train", ROOT / "jobs/recall.toml", "--out", tmp_path / "run", *options).finish()
        assert code == 0, output + errors
    assert returns_of(tmp_path / "run").mean() > 0.9
    run_here("evaluate", tmp_path / "run", "--episodes", 20)
    assert np.mean(load_evaluation(tmp_path / "run" / "evaluation.h5").episodes["sample"]["return"]) > 0.8


UNSEEDED_NETWORK = """
import numpy as np
import torch


class Trunk(torch.nn.Linear):
    def __init__(self, encoding):
        super().__init__(encoding.shape[0], 8)
        self.weight.data[:] = torch.from_numpy(np.random.normal(size=self.weight.shape))
"""


@pytest.mark.one_mpi
@pytest.mark.slow
def test_network_with_unequal_initial_parameters_is_refused(galampi, tmp_path) -> None:
    (tmp_path / "my_nets.py").write_text(UNSEEDED_NETWORK)
    (tmp_path / "job.toml").write_text('environment.id = "CartPole-v1"\nnetwork.kind = "my_nets:Trunk"\n')
    code, output, errors = galampi("train", tmp_path / "job.toml", "--out", tmp_path / "run").finish()
    assert code == 2, output + errors
    assert "network.kind is 'my_nets:Trunk', whose initial parameters differ between ranks" in errors


@pytest.mark.one_mpi
@pytest.mark.slow
def test_normalization_moments_belong_to_the_policy(galampi, tmp_path) -> None:
    """Ranks share the moments; a resume on other ranks and an evaluation use them."""
    run = tmp_path / "run"
    normalized = ("--learner.normalize_observations", "true", "--learner.normalize_returns", "true")
    job = ("train", "pendulum", "--out", run, *normalized, "--learner.reward_scale")
    code, output, errors = galampi(*job, "0.1", "--total_env_steps", "20_000", ranks=None).finish()
    assert code == 2
    assert "learner.reward_scale does nothing" in output + errors

    steps = ("--total_env_steps", "20_000")
    code, output, errors = galampi("train", "pendulum", "--out", run, *normalized, *steps).finish()
    assert code == 0, output + errors
    parameters = open_run(run).attributes["num_parameters"]
    moments = [load_checkpoint(run / f"checkpoint/rank-000{rank}.h5")["learner"]["z"][parameters:] for rank in (0, 1)]
    # The moments are a count, then three numbers for each of three observations, the return and the reward.
    assert moments[0].shape == (1 + 3 * 5,)
    np.testing.assert_array_equal(moments[0][1:4], moments[1][1:4])
    deviations = [np.sqrt(each[7:10] - each[4:7] ** 2) for each in moments]
    np.testing.assert_allclose(deviations[0], deviations[1], rtol=0.2)
    # The pole's speed lies between -8 and 8, its sine and cosine within -1 and 1.
    assert deviations[0][2] > 1 > deviations[0][0] > 0.3

    changed = ("--learner.normalize_observations", "false")
    code, output, errors = galampi("train", "pendulum", "--out", run, "--resume", *steps, *changed, ranks=None).finish()
    assert code == 2
    assert "learner.normalize_observations was True" in output + errors
    more = ("--resume", "--total_env_steps", "24_000")
    code, output, errors = galampi("train", "pendulum", "--out", run, *more, ranks=1).finish()
    assert code == 0, output + errors
    resumed = load_checkpoint(run / "checkpoint/rank-0000.h5")["learner"]["z"][parameters:]
    np.testing.assert_allclose(np.sqrt(resumed[7:10] - resumed[4:7] ** 2), deviations[0], rtol=0.3)
    run_here("evaluate", run, "--episodes", 2)
    other = "--from", run, "--out", tmp_path / "other"
    code, output, errors = galampi("train", "pendulum", *other, *changed, ranks=None).finish()
    assert code == 2
    assert "its learner.normalize_observations is True; this job's is False" in output + errors


@pytest.mark.one_mpi
@pytest.mark.promise
def test_mean_image_belongs_to_the_policy(galampi, tmp_path) -> None:
    """Ranks learn from centred images; a resume on one rank, an evaluation and another run start from their mean."""
    run, other = tmp_path / "run", tmp_path / "other"
    job = ("train", "ppo", "--environment.id", "support.image_envs:Corners", "--modules_folder", ROOT / "tests")
    job += ("--environment.vectorization", "sync", "--learner.learning_rate_schedule", "constant")
    code, output, errors = galampi(
        *job, "--total_env_steps", "10_000", "--gossip.repeatable", "true", "--out", run
    ).finish()
    assert code == 0, output + errors
    for command in (
        ("train", "--out", run, "--resume", "--total_env_steps", "11_000"),
        (*job, "--from", run, "--total_env_steps", "500", "--out", other),
    ):
        code, output, errors = galampi(*command, ranks=None).finish()
        assert code == 0, output + errors
    run_here("evaluate", run, "--greedy")
    run_here("verify", run / "evaluation.h5")
    # A random policy has a mean return of 2.5.
    assert np.mean(load_evaluation(run / "evaluation.h5").episodes["greedy"]["return"]) > 9
    assert returns_of(other).mean() > 7
