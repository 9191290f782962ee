"""The learner on a GPU against the same learner on the processor. `make bench PARTS=gpu` runs these tests."""

import logging

import numpy as np
import pytest
import torch
from support.device_learners import Trained
from support.emulated_cuda_calls import STREAM

from galampi.learning.arrays import to_floats, to_host

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no GPU")

IMAGES = {"environment.id": "support.image_envs:Corners"}
A2C, PPO = {"learner.preset": "a2c"}, {"learner.preset": "ppo", "learner.num_epochs": 2, "learner.num_minibatches": 2}
CARTPOLE = {"environment.id": "CartPole-v1"}
JOBS = {
    "a2c on images": IMAGES | A2C,
    "a2c on a new background": IMAGES | A2C | {"environment.kwargs": {"background": "level", "level_steps": 15}},
    "a2c on plain pixels": IMAGES | A2C | {"learner.center_images": False},
    "a2c with a memory": CARTPOLE | A2C | {"network.recurrent": "gru"},
    "ppo on images": IMAGES | PPO,
    "ppo on a dict, with a memory": IMAGES
    | PPO
    | {"environment.kwargs": {"in_dict": True}, "network.recurrent": "lstm"},
    "ppo with masks": {"environment.id": "Taxi-v4"} | PPO,
    "ppo with continuous actions": {"environment.id": "Pendulum-v1"} | PPO,
    "resets in the same step": {
        "environment.id": "support.vector_envs:Counters",
        "environment.kwargs": {"mode": "SameStep"},
        "network.recurrent": "gru",
    }
    | A2C,
    "own network": CARTPOLE | PPO | {"network.kind": "support.algorithms:Flattening"},
}


@pytest.mark.parametrize("name", JOBS)
def test_graphs_compute_the_updates_of_the_processor(name):
    on_gpu, on_host = Trained(JOBS[name], "cuda:0"), Trained(JOBS[name], "cpu")
    for _ in range(7):
        # Each update starts from the same state, because RMSprop's first steps enlarge the rounding of the last.
        on_gpu.learner.load_state(before := on_host.learner.state())
        np.testing.assert_allclose(on_gpu.read_update(), on_host.read_update(), rtol=5e-3, atol=1e-4)
        found, expected = on_gpu.learner.state(), on_host.learner.state()
        assert found.keys() == expected.keys()
        for part, values in expected.items():
            assert found[part].dtype == values.dtype
            change = np.linalg.norm(values.astype(float) - before[part])
            assert np.linalg.norm(values.astype(float) - found[part]) <= 0.02 * change, part
    assert all(on_gpu.replayed)


def test_bfloat16_is_as_exact_as_on_the_processor():
    gradients = []
    for device, precision in (("cpu", "float32"), ("cpu", "bfloat16"), ("cuda:0", "bfloat16")):
        trained = Trained(JOBS["a2c on plain pixels"], device, precision)
        trained.learner.compute_gradient(next(trained.learner.minibatches(trained.collector.collect()[0])))
        gradients.append(to_host(trained.learner.gradient).copy())
    on_host, on_gpu = (np.linalg.norm(each - gradients[0]) for each in gradients[1:])
    assert 0 < on_gpu < 3 * on_host
    for _ in range(5):
        trained.update()
    assert all(trained.replayed) and trained.learner.policy.refresh.is_replayed


@pytest.mark.parametrize(("network", "reason"), [("Reads", "synchronizing"), ("Alternates", "other results")])
def test_network_that_cannot_be_captured_runs_without_a_graph(caplog, network, reason):
    caplog.set_level(logging.INFO, "galampi")
    trained = Trained(
        CARTPOLE | A2C | {"network.kind": f"support.device_learners:{network}", "network.separate": False}, "cuda:0"
    )
    for _ in range(6):
        assert np.isfinite(trained.read_update()[:3]).all()
    acts, *_, steps = trained.replayed
    assert steps and not acts and reason in caplog.text


def test_gradient_that_is_not_finite_changes_nothing_into_nan():
    trained = Trained(JOBS["a2c on images"], "cuda:0")
    for _ in range(5):
        trained.update()
    trained.learner.gradient[5:6] = torch.inf
    assert np.isnan(to_floats([trained.learner.apply_gradient(1e-3)])).all()
    assert all(np.isfinite(values).all() for values in trained.learner.state().values())


@pytest.mark.skipif(
    getattr(torch.cuda.CUDAGraph, "__module__", "").startswith("torch"), reason="counts on the emulator"
)
@pytest.mark.parametrize("name", ["a2c on images", "ppo on images"])
def test_host_waits_only_for_the_actions(name):
    trained = Trained(JOBS[name] | {"learner.normalize_returns": False}, "cuda:0")
    for _ in range(5):
        trained.update()
    STREAM.num_waits = 0
    trained.update(compares=False)
    assert STREAM.num_waits == trained.collector.rollout_length
