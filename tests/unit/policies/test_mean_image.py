"""Stored policies and exports use the mean image of training."""

import json

import numpy as np
import pytest
from support.image_envs import Corners
from support.learners import start_learner

from galampi.job import load_job
from galampi.policies.export import export_onnx, export_policy
from galampi.policies.load_policy import Policy
from galampi.policies.stored_policy import StoredPolicy, find_policy

pytestmark = pytest.mark.more


@pytest.mark.parametrize(
    ("kwargs", "settings"),
    [
        ({}, {}),
        ({"in_dict": True}, {"network.recurrent": "gru"}),
        pytest.param({"dtype": "float32"}, {"network.kind": "mlp"}, marks=pytest.mark.slow),
        pytest.param(
            {}, {"network.kind": "support.image_envs:Pixels", "learner.center_images": True}, marks=pytest.mark.slow
        ),
    ],
)
def test_loaded_and_exported_policy_compute_the_outputs_of_training(tmp_path, kwargs, settings):
    onnxruntime = pytest.importorskip("onnxruntime")
    job = load_job(None, {"environment.id": "support.image_envs:Corners", "environment.kwargs": kwargs} | settings)
    learner, collector = start_learner(job)
    policy = learner.policy
    learner.compute_gradient(next(learner.minibatches(collector.collect()[0])))
    learner.apply_gradient(1e-3)
    learner.refresh()
    policy.normalization.refresh()
    observations = [Corners(**kwargs).reset(seed=seed)[0] for seed in range(8)]
    activations = policy.trunk.new_activations(8)
    policy.encode(policy.network.encoding.batch(observations), activations[0])
    expected, _ = policy.forward(activations, policy.network.recurrence and policy.network.recurrence.new_memory(8))
    tolerance = 1e-4 * np.abs(expected).max()
    assert np.ptp(expected, axis=0).max() > 100 * tolerance

    stored = StoredPolicy(job, learner.z.copy(), "mean", (1,), 1)
    actions = Policy(stored, Corners(**kwargs), greedy=True, seed=0)(observations)
    np.testing.assert_array_equal(actions, expected.argmax(1))
    export_onnx(stored, tmp_path / "raw.onnx", is_raw=True)
    if kwargs.get("in_dict"):
        inputs = {f"observation.{key}": np.stack([each[key] for each in observations]) for key in observations[0]}
        inputs["state"] = np.zeros((8, 128), np.float32)
    else:
        inputs = {"observation": np.stack(observations)}
    (outputs,) = onnxruntime.InferenceSession(tmp_path / "raw.onnx").run(["outputs"], inputs)
    np.testing.assert_allclose(outputs, expected, rtol=0, atol=tolerance)


def test_exported_network_still_takes_pixels_between_0_and_1(store, tmp_path):
    safetensors = pytest.importorskip("safetensors")
    export_policy(find_policy(store("support.image_envs:Corners")), tmp_path / "policy.safetensors")
    with safetensors.safe_open(tmp_path / "policy.safetensors", "np") as file:
        assert json.loads(file.metadata()["galampi"])["input_scale"] == 1 / 255
        assert file.get_tensor("observation_mean").shape == (1, 36, 36)
