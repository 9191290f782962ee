"""The objective of the job `pong-quick`."""

import runpy
from types import SimpleNamespace

import gymnasium as gym
import pytest
import torch
from support.commands import JOBS

from galampi.job import load_job
from galampi.learning import ActionDistribution, Setup


@pytest.mark.parametrize(("progress", "weight"), [(0, 6), (0.75, 1.5)])
def test_barrier_raises_an_action_that_is_given_up_but_no_masked_one(progress, weight):
    space = gym.spaces.Discrete(4)
    setup = Setup(load_job(JOBS / "pong-quick.toml"), None, space, 1)
    objective = runpy.run_path(str(JOBS / "log_barrier.py"))["LogBarrier"](setup, weight=6)
    logits = torch.tensor([[0.0, 0, -30, 0]], requires_grad=True)
    batch = SimpleNamespace(
        mean=torch.mean,
        distribution=ActionDistribution(space)(logits, torch.tensor([[True, True, True, False]])),
        progress=progress,
        record=lambda **_: None,
        **dict.fromkeys(["log_probs", "advantages", "values", "returns", "entropies"], torch.zeros(1)),
    )
    objective(batch).backward()
    torch.testing.assert_close(-logits.grad, weight * torch.tensor([[1 / 3 - 1 / 2, 1 / 3 - 1 / 2, 1 / 3, 0]]))
