"""Rollouts that grow, and rollouts that a stop or the budget ends early."""

import numpy as np
import pytest

import galampi
from galampi.algorithms.on_policy import advantages
from galampi.algorithms.on_policy.learner import OnPolicyLearner
from galampi.analysis.watch.state import RunView
from galampi.training.output.final_summary import describe_outcome


def train(tmp_path, steps, settings, stops_at=0):
    kwargs = {"tally": str(tmp_path / "tally"), "stops_at": stops_at}
    environment = {"id": "support.failing_envs:Paid", "num_envs": 1, "own_process": False, "kwargs": kwargs}
    settings = {f"environment.{key}": value for key, value in environment.items()} | settings
    out, outcome = galampi.train(galampi.load_job(None, settings | {"total_env_steps": steps}), tmp_path / "run")
    assert outcome.env_steps == (tmp_path / "tally").stat().st_size
    return galampi.open_run(out).ranks[0], outcome


@pytest.mark.more
@pytest.mark.parametrize(("steps", "stops_at"), [(75, 0), (999, 76)])
@pytest.mark.parametrize(
    ("settings", "num_epochs"),
    [({}, 8), ({"learner.preset": "a2c"}, 1), ({"network.recurrent": "gru"}, 4), ({"gossip.method": "allreduce"}, 8)],
)
def test_every_paid_step_is_recorded_and_learnt(tmp_path, monkeypatch, settings, num_epochs, steps, stops_at):
    rows, compute = [], OnPolicyLearner.compute_gradient
    monkeypatch.setattr(
        OnPolicyLearner, "compute_gradient", lambda *given: rows.append(given[1].num_valid) or compute(*given)
    )
    episodes = {"environment.max_episode_steps": 10, "learner.stagger_episodes": False}
    rank, outcome = train(tmp_path, steps, settings | episodes, stops_at)
    assert outcome.env_steps == rank.updates["env_steps"][-1] == sum(rows) / num_epochs == 75
    assert rank.episodes.num_rows == 7 and np.isfinite(rank.updates["grad_norm"]).all()


@pytest.mark.parametrize("recurrent", ["none", "gru"])
def test_rollouts_and_the_horizon_of_lambda_double(tmp_path, monkeypatch, recurrent):
    lambdas, gae = {}, advantages.gae
    monkeypatch.setattr(advantages, "gae", lambda *given: lambdas.update({len(given[0]): given[-1]}) or gae(*given))
    learner = {"preset": "a2c", "rollout_length": 2, "rollout_doublings": 2, "gae_lambda": 0.9**4}
    settings = {f"learner.{key}": value for key, value in learner.items()} | {"network.recurrent": recurrent}
    rank, _ = train(tmp_path, 320, settings)
    assert np.diff(rank.updates["env_steps"], prepend=0).tolist() == [2] * 32 + [4] * 16 + [8] * 24
    assert lambdas == pytest.approx({2: 0.9**4, 4: 0.9**2, 8: 0.9})


def test_rewards_are_shown_until_episodes_end(tmp_path):
    rank, outcome = train(tmp_path, 100, {})
    reward = np.average(rank.updates["mean_reward"], weights=[64, 36])
    assert -5 < reward < -3 and f"mean reward       {reward:.2f}" in describe_outcome(tmp_path / "run", outcome)
    assert f"reward {reward:.2f}" in RunView(tmp_path / "run").line()
