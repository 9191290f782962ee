"""The training loop."""

import numpy as np
import pytest
import torch
from gymnasium.envs.classic_control import PendulumEnv

from galampi import open_run, train
from galampi.job import load_job
from galampi.training import optimizer_steps


def test_norm_of_a_step_is_estimated_from_some_parameters(tmp_path, monkeypatch) -> None:
    # Adam moves all parameters. The first steps of RMSprop lie in the small value head, which a sample may miss.
    settings = {"learner.preset": "a2c", "learner.optimizer": "adam"}
    job = load_job(None, {"environment.id": "CartPole-v1", "total_env_steps": 2000, **settings})
    train(job, tmp_path / "all", quiet=True)
    monkeypatch.setattr(optimizer_steps, "_MAX_SAMPLED", 2000)
    train(job, tmp_path / "some", quiet=True)
    exact, estimated = (open_run(tmp_path / name).ranks[0].updates["step_norm"] for name in ("all", "some"))
    assert len(exact) > 3
    assert (exact != estimated).all()
    np.testing.assert_allclose(estimated, exact, rtol=0.1)


@pytest.mark.parametrize(
    ("method", "num_epochs", "expected"),
    [
        ("push-sum", 1, "eeee o eeee o"),
        ("push-sum", 2, "eeee o ee o ee o"),
        ("push-sum", 8, "eeee oo e oo e oo e oo e o"),
        ("allreduce", 2, "eeee oo eeee oo"),
    ],
)
def test_optimizer_steps_lie_evenly_between_env_steps(tmp_path, monkeypatch, method, num_epochs, expected) -> None:
    events = []
    step, adam = PendulumEnv.step, torch._fused_adam_
    monkeypatch.setattr(PendulumEnv, "step", lambda *given: events.append("e") or step(*given))
    monkeypatch.setattr(torch, "_fused_adam_", lambda *given, **named: events.append("o") or adam(*given, **named))
    settings = {"learner.rollout_length": 4, "learner.num_minibatches": 1, "learner.num_epochs": num_epochs}
    settings |= {"environment.id": "Pendulum-v1", "environment.num_envs": 1, "gossip.method": method}
    train(load_job(None, {**settings, "total_env_steps": 8}), tmp_path / "run", quiet=True)
    assert "".join(events) == expected.replace(" ", "")
