"""Many ranks of one simulator each learn one policy."""

import numpy as np
import pytest

from galampi import open_run
from galampi.analysis.consensus_bound import Bound, bound
from galampi.job import parse_job
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


@pytest.mark.parametrize(
    ("settings", "env_steps", "size"),
    [
        pytest.param(
            ("--learner.preset", "ppo", "--learner.learning_rate", 0.005, "--learner.max_kl", 0), 80_000, 8, id="adam"
        ),
        pytest.param((), 48_000, 16, id="soap", marks=pytest.mark.slow),
    ],
)
@pytest.mark.promise
def test_eight_ranks_of_one_simulator_learn_pendulum(galampi, tmp_path, settings, env_steps, size) -> None:
    out = tmp_path / "run"
    settings += ("--environment.id", "Pendulum-v1", "--environment.num_envs", 1, "--total_env_steps", env_steps)
    settings += ("--learner.learning_rate_schedule", "linear", "--gossip.repeatable", "true")
    code, _, errors = galampi("train", "ppo", *settings, "--learner.gamma", 0.95, "--out", out, ranks=8).finish()
    assert code == 0, errors
    assert f"PPO: simulators 8, env steps of each {env_steps // 8:,}, rollout length 64" in errors
    assert f"minibatch size {size} on each rank" in errors
    played = evaluate(find_policy(out), tmp_path / "played.h5", num_episodes=64, ways=["sample"])
    # Random play has -1,200, and a good policy -170.
    assert played.returns("sample").mean() > -220

    run = open_run(out)
    updates = run.ranks[0].updates.read()
    # The first update has only the first step on its rollout.
    assert np.diff(updates["sent"] + updates["skipped"], prepend=0).tolist() == [1] + [32] * (len(updates["sent"]) - 1)
    assert (updates["approx_kl"][1:] > 0).all() and 0 < updates["clip_fraction"].mean() < 0.8
    assert updates["explained_variance"][0] < 0.5 < updates["explained_variance"].max()
    distance = run.consensus_distance()
    found = bound(run, parse_job(run.job_toml, "job.h5"), distance)
    assert isinstance(found, Bound)
    assert (np.linalg.norm(distance.to_mean[found.moments], axis=1) < found.values).all()
