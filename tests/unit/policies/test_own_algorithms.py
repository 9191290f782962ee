"""Stored policies of jobs with their own objective, optimizer and distribution."""

import json
import shutil
import sys

import numpy as np
import pytest
from support import algorithms

import galampi
from galampi.analysis.report import report
from galampi.cli import run
from galampi.policies.export import export_onnx, export_policy
from galampi.policies.stored_policy import find_policy

pytestmark = pytest.mark.more

SHORT = {"environment.id": "Pendulum-v1", "environment.num_envs": 2, "total_env_steps": 400, "learner.num_epochs": 1}


def test_terms_are_recorded_and_drawn_and_playing_needs_no_objective(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys, "path", list(sys.path))
    shutil.copy(algorithms.__file__, tmp_path / "removed.py")
    own = {"learner.objective": "removed:Curious", "learner.optimizer": "removed:Rebinding"}
    job = galampi.load_job(None, SHORT | own | {"modules_folder": str(tmp_path)})
    out, _ = galampi.train(job, tmp_path / "run", quiet=True)
    updates = galampi.open_run(out).ranks[0].updates
    terms = ["objective.bonus", "objective.error", "objective.loss", "objective.num_calls"]
    assert [name for name in updates if "." in name] == terms
    # The first update has one of its eight steps; each later one has the other seven, and its own first.
    assert updates["objective.num_calls"][:2].tolist() == [1, 5.5]

    (tmp_path / "removed.py").unlink()
    del sys.modules["removed"]
    assert galampi.load_policy(out)(np.zeros(3, np.float32)).shape == (1,)
    assert run(["evaluate", str(out), "--episodes", "1"]) == run(["verify", str(out / "evaluation.h5")]) == 0
    export_policy(find_policy(out), tmp_path / "policy.safetensors")
    assert "removed" not in "".join(capsys.readouterr())
    report([out])
    assert 'id="job1-objective-error"' in (out / "report/index.html").read_text()


@pytest.mark.parametrize("name", ["beta", "squashed"])
def test_exports_have_the_distribution(store, tmp_path, name):
    onnxruntime, safetensors = map(pytest.importorskip, ("onnxruntime", "safetensors"))
    own = {"network.distribution": "support.algorithms:Other", "network.distribution_kwargs": {"name": name}}
    out, observations = store("Pendulum-v1", settings=own), np.random.default_rng(0).normal(size=(5, 3)).astype("f")
    export_onnx(find_policy(out), tmp_path / "raw.onnx", is_raw=True)
    (actions,) = onnxruntime.InferenceSession(tmp_path / "raw.onnx").run(["action"], {"observation": observations})
    np.testing.assert_allclose(actions, galampi.load_policy(out)(observations), atol=1e-5)
    assert np.ptp(actions) > 1e-3
    export_policy(find_policy(out), tmp_path / "policy.safetensors")
    with safetensors.safe_open(tmp_path / "policy.safetensors", "np") as file:
        about = json.loads(file.metadata()["galampi"])
    assert (about["actions"], about["distribution_kwargs"], about["half_range"]) == ("own", {"name": name}, [2])
