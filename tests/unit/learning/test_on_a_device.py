"""The learner's code for a device: it reads no value on the host, and computes what the compiled code does."""

import numpy as np
import pytest
import torch
from support.device_learners import Trained
from torch.overrides import TorchFunctionMode

from galampi.algorithms.on_policy import learner
from galampi.learning import vectors
from galampi.learning.normalization.running import Normalization


class CountsCopies(TorchFunctionMode):
    """Answers a copy from the meta device with zeros. Any other read of its values fails."""

    shapes = ()

    def __torch_function__(self, function, types, arguments=(), options=None):
        if function is torch.Tensor.cpu and arguments[0].is_meta:
            self.shapes += (arguments[0].shape,)
            return torch.zeros(arguments[0].shape, dtype=arguments[0].dtype)
        return function(*arguments, **options or {})


@pytest.mark.parametrize(
    "settings",
    [{"learner.preset": "a2c"}, {"learner.num_epochs": 1, "learner.max_kl": 0.1, "network.recurrent": "gru"}],
)
def test_update_on_the_meta_device_reads_only_the_actions(monkeypatch, settings):
    make_network = learner.make_network
    monkeypatch.setattr(learner, "make_network", lambda *arguments: make_network(*arguments).to("meta"))
    monkeypatch.setattr(Normalization, "is_initialized", True)
    job = {"environment.id": "support.image_envs:Corners", "learner.normalize_returns": False}
    trained = Trained(job | settings | {"learner.rollout_length": 4}, "meta")
    with CountsCopies() as copies:
        numbers = trained.update(compares=False)
    assert copies.shapes == ((4,),) * 4 and numbers[-1].is_meta


def normal(*shape):
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("norm", [normal(9)]),
        ("dot", [normal(9), normal(1, 9)[0]]),
        ("mean_variance", [normal(9), normal(1, 9)[0]]),
        ("sum_chunks", [normal(9), normal(3), 0.5, normal(4)]),
        ("divide_by_roots", [normal(9), normal(1, 9)[0] ** 2, 0.9, 0.2, 0.1, normal(9)]),
        ("add_weighted_rows", [normal(9), normal(3), normal(3, 9)]),
        ("subtract_outer", [normal(3, 9), normal(3), normal(9)]),
        ("multiply_rows", [normal(3, 9), normal(9)]),
        ("standardize_and_average", [normal(9), np.float32(normal(1, 9)[0] > 0), 0.3, 2.0]),
        ("sum_bytes", [np.uint8(normal(600, 9) ** 2), normal(9), np.ones((2, 9))]),
    ],
)
def test_compiled_operation_computes_its_definition(name, arguments):
    arrays = [each.copy() if isinstance(each, np.ndarray) else each for each in arguments]
    tensors = [torch.tensor(each) for each in arguments]
    found, expected = getattr(vectors, name)(*arrays), getattr(vectors, name)(*tensors)
    if found is not None:
        arrays += found if isinstance(found, tuple) else [found]
        tensors += expected if isinstance(expected, tuple) else [expected]
    for array, tensor in zip(arrays, tensors, strict=True):
        np.testing.assert_allclose(array, tensor, rtol=1e-4, atol=1e-5)
