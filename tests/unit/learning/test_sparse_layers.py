"""Layers that skip zeros compute the same as those of torch."""

import math

import pytest
import torch

from galampi.accelerators import sparse_layers
from galampi.accelerators.layers import Convolution, Dense, Weights
from galampi.accelerators.sparse_layers import SparseConvolution, SparseDense, is_sparse_faster

# Shapes of weight, one input and one output, and the other arguments of the layer.
LAYERS = {
    "stride 2": (Convolution, SparseConvolution, (64, 4, 4, 32, 1, 1), (11, 12, 32), (4, 5, 64), {"stride": 2}),
    "wide": (Convolution, SparseConvolution, (128, 3, 3, 64, 1, 1), (5, 4, 64), (3, 2, 128), {"stride": 1}),
    "dense": (Dense, SparseDense, (128, 192), (3, 1, 64), (128,), {"has_tanh": False}),
}


def small_integers(shape, density=1.0):
    """Sums of these are exact in float32, whatever their order."""
    return torch.randint(-3, 4, shape).float() * (torch.rand(shape) < density)


def run_both(name, x):
    """Return the output and all gradients of torch's layer and of the sparse one."""
    *kinds, weight_shape, _, out_shape, arguments = LAYERS[name]
    weight, bias = small_integers(weight_shape), small_integers(weight_shape[:1])
    gradient, results = small_integers((len(x), *out_shape)), []
    for kind in kinds:
        weights = Weights(weight, bias, torch.full(weight_shape, math.nan), torch.full(weight_shape[:1], math.nan))
        layer, y = kind(weights, **arguments), torch.full(gradient.shape, math.nan)
        layer.forward(x, y)
        grad_x = layer.backward(gradient.clone(), x, y, True)
        results.append([y, weights.grad_weight, weights.grad_bias, grad_x.reshape(x.shape)])
    return results


@pytest.mark.parametrize("name", LAYERS)
@pytest.mark.parametrize("num_rows", [0, 1, 16, 64, 131])
@pytest.mark.parametrize("density", [0.0, 0.2, 1.0])
def test_sparse_layer_equals_the_layer_of_torch(name, num_rows, density) -> None:
    torch.manual_seed(0)
    expected, found = run_both(name, small_integers((num_rows, *LAYERS[name][3]), density))
    assert [torch.equal(*pair) for pair in zip(expected, found, strict=True)] == [True] * 4


@pytest.mark.parametrize("name", LAYERS)
def test_nan_is_not_skipped(name) -> None:
    x = torch.zeros(2, *LAYERS[name][3])
    x[1, 0, 0, 0] = math.nan
    _, (y, grad_weight, _, _) = run_both(name, x)
    assert y[1].isnan().any() and not y[0].isnan().any()
    assert grad_weight.isnan().any()


@pytest.mark.parametrize(
    ("shape", "is_first", "fits"),
    [
        ((32, 2, 2, 4, 4, 4), True, True),
        ((32, 4, 4, 16, 1, 1), False, False),
        ((64, 3, 3, 32, 1, 1), False, False),
        ((512, 3136), False, True),
        ((512, 1568), False, False),
    ],
)
def test_only_whole_runs_fit(monkeypatch, shape, is_first, fits) -> None:
    monkeypatch.setattr(sparse_layers, "_HAS_ONLY_AVX2", True)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    assert is_sparse_faster(torch.zeros(shape), is_first=is_first) == fits
    assert not is_sparse_faster(torch.zeros(shape, dtype=torch.bfloat16), is_first=is_first)
