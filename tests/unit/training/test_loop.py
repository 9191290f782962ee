"""The training loop."""

import pytest
from gymnasium.envs.classic_control import PendulumEnv

from galampi import train
from galampi.job import load_job
from galampi.learning.optimizers.optimizer import Optimizer


@pytest.mark.parametrize(
    ("method", "num_epochs", "expected"),
    [
        ("push-sum", 1, "eeee o eeee o"),
        ("push-sum", 2, "eeee o ee o ee oo"),
        ("push-sum", 8, "eeee oo e oo e oo e oo e oooooooo"),
        ("allreduce", 2, "eeee oo eeee oo"),
    ],
)
def test_optimizer_steps_lie_evenly_between_env_steps(tmp_path, monkeypatch, method, num_epochs, expected) -> None:
    events = []
    step, adam = PendulumEnv.step, Optimizer.step
    monkeypatch.setattr(PendulumEnv, "step", lambda *given: events.append("e") or step(*given))
    monkeypatch.setattr(Optimizer, "step", lambda *given, **named: events.append("o") or adam(*given, **named))
    settings = {"learner.rollout_length": 4, "learner.num_minibatches": 1, "learner.num_epochs": num_epochs}
    settings |= {"environment.id": "Pendulum-v1", "environment.num_envs": 1, "gossip.method": method}
    train(load_job(None, {**settings, "total_env_steps": 8, "learner.preset": "ppo"}), tmp_path / "run", quiet=True)
    assert "".join(events) == expected.replace(" ", "")
