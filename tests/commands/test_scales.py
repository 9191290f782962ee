"""Whole jobs with another scale of rewards, and with a module that changes torch's default dtype."""

from pathlib import Path

import numpy as np
import pytest

from galampi.results import open_run

pytestmark = pytest.mark.more

MODULE = """
import torch
from support.scaled_envs import Sign
torch.set_default_dtype(torch.float64)
class Double(Sign):
    def step(self, action):
        assert torch.ones(1).dtype == torch.float64
        return super().step(action)
"""


@pytest.mark.slow
@pytest.mark.one_mpi
def test_run_from_another_keeps_its_hits_with_smaller_rewards(galampi, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=":")
    (tmp_path / "double.py").write_text(MODULE)
    job = tmp_path / "job.toml"
    job.write_text('total_env_steps = 16000\n[environment]\nid = "double:Double"\nnum_envs = 4\n')
    large, small = tmp_path / "large", tmp_path / "small"
    for options in (("--out", large, "--environment.kwargs", "{reward = 1000}"), ("--out", small, "--from", large)):
        code, _, errors = galampi("train", job, *options).finish()
        assert code == 0, errors
    assert np.mean(open_run(small).ranks[0].episodes["return"][-100:]) > 9
    code, _, errors = galampi("export", small, "--onnx", tmp_path / "policy.onnx", ranks=None).finish()
    assert code == 0, errors
