"""Exports for programs that hold the environment's own observations and actions."""

import json
from functools import reduce
from operator import getitem

import numpy as np
import pytest
from support.nested_envs import SPACES

import galampi
from galampi.policies.export import export_onnx, export_policy
from galampi.policies.stored_policy import find_policy

pytestmark = pytest.mark.more


@pytest.mark.parametrize(
    ("space", "settings"),
    [
        ("pixels", {}),
        ("parts", {"learner.preset": "ppo", "network.recurrent": "gru"}),
        ("bounded-image", {"network.kind": "mlp"}),
        pytest.param("channels-last", {"learner.preset": "ppo"}, marks=pytest.mark.slow),
        pytest.param("discrete", {}, marks=pytest.mark.slow),
    ],
)
def test_raw_graph_acts_as_the_policy(store, tmp_path, space, settings):
    onnxruntime = pytest.importorskip("onnxruntime")
    run = store("support.nested_envs:Samples", settings={"environment.kwargs": {"space": space}, **settings})
    export_onnx(find_policy(run), tmp_path / "policy.onnx", is_raw=True)
    session = onnxruntime.InferenceSession(tmp_path / "policy.onnx")
    about = json.loads(session.get_modelmeta().custom_metadata_map["galampi"])
    assert "input_scale" not in about
    SPACES[space].seed(0)
    observations = [SPACES[space].sample() for _ in range(5)]
    inputs = {
        name: np.stack([reduce(getitem, keys, each) for each in observations]) for name, keys in about["inputs"].items()
    }
    if about["state_size"]:
        inputs["state"] = np.zeros((5, about["state_size"]), np.float32)
    # The actions are unbounded, and so equal the outputs.
    (outputs,), expected = session.run(["outputs"], inputs), galampi.load_policy(run)(observations)
    tolerance = 1e-4 * np.abs(expected).max()
    np.testing.assert_allclose(outputs, expected, rtol=0, atol=tolerance)
    assert np.ptp(expected, axis=0).max() > 10 * tolerance


def test_metadata_describe_each_part_of_an_action(store, tmp_path):
    safetensors = pytest.importorskip("safetensors")
    export_policy(find_policy(store("support.nested_envs:Drive")), tmp_path / "p.safetensors")
    with safetensors.safe_open(tmp_path / "p.safetensors", "np") as file:
        lamp, gear, throttle = json.loads(file.metadata()["galampi"])["action_parts"]
        assert (file.get_tensor("policy.bias").shape, file.get_tensor("log_std").shape) == ((6,), (1,))
    assert lamp == {"keys": ["cab", 0], "outputs": [0, 3], "actions": "discrete", "first_action": 5}
    assert (gear["outputs"], throttle["outputs"], throttle["middle"]) == ([3, 5], [5, 6], [0.5])


def test_raw_graph_gives_the_actions_of_the_environment(store, tmp_path):
    onnxruntime = pytest.importorskip("onnxruntime")
    run = store("support.nested_envs:Drive")
    export_onnx(find_policy(run), tmp_path / "policy.onnx", is_raw=True)
    policy = galampi.load_policy(run)
    policy.observation_space.seed(0)
    observations = np.stack([policy.observation_space.sample() for _ in range(5)])
    names = ["action.cab.0", "action.gear", "action.throttle"]
    found = onnxruntime.InferenceSession(tmp_path / "policy.onnx").run(names, {"observation": observations})
    actions = policy(observations)
    for values, expected in zip(found, (actions["cab"][0], actions["gear"], actions["throttle"]), strict=True):
        np.testing.assert_allclose(values, expected, atol=1e-6, strict=True)


def test_raw_graph_takes_an_optional_mask(store, tmp_path):
    onnxruntime = pytest.importorskip("onnxruntime")
    export_onnx(find_policy(store("Taxi-v4")), tmp_path / "policy.onnx", is_raw=True)
    session, inputs = onnxruntime.InferenceSession(tmp_path / "policy.onnx"), {"observation": np.arange(6)}
    outputs, actions = session.run(["outputs", "action"], inputs)
    np.testing.assert_array_equal(actions, outputs.argmax(1))
    np.testing.assert_array_equal(session.run(["action"], inputs | {"action_mask": np.eye(6, dtype=bool)})[0], range(6))
