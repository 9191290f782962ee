"""RMSprop in both forms and Adam: by hand and against torch."""

import numpy as np
import pytest
import torch

from galampi.fast_paths import choose
from galampi.learning.flat_vector import FlatVector
from galampi.learning.optimizers.optimizer import Optimizer
from galampi.learning.optimizers.settings import OptimizerSettings

EPS = float(np.finfo(np.float32).eps)


class Bound:
    """An optimizer whose steps read the gradient from one array, and change the parameters in another."""

    def __init__(self, settings, z, gradient):
        self._z, self._gradient, parameter = z, gradient, torch.nn.Parameter(torch.zeros(z.size))
        self._optimizer = Optimizer(settings, [("weight", parameter)], choose.FastPaths().optimizer_step())
        self._vector = FlatVector({"policy": z.size, "optimizer": self._optimizer.num_moments})
        self._optimizer.attach(self._vector)
        self.state, self.load_state = self._optimizer.state, self._optimizer.load_state

    def step(self, learning_rate, gradient_scale=1.0):
        self._vector.values("policy")[:], self._vector.gradient("policy")[:] = self._z, self._gradient
        norm = self._optimizer.step(learning_rate, clip=gradient_scale)
        self._z[:] = self._vector.values("policy")
        return norm


def rmsprop(z, gradient, form="rmsprop", *, alpha, epsilon):
    settings = OptimizerSettings(optimizer=form, rmsprop_alpha=alpha, rmsprop_epsilon=epsilon, rmsprop_momentum=0)
    return Bound(settings, z, gradient)


def adam(z, gradient, beta1, beta2, epsilon):
    settings = OptimizerSettings(optimizer="adam", adam_beta1=beta1, adam_beta2=beta2, adam_epsilon=epsilon)
    return Bound(settings, z, gradient)


def test_rmsprop_by_hand():
    z = np.array([1.0, 1.0], np.float32)
    optimizer = rmsprop(z, np.sqrt(np.float32([15.97, 3.97])) * np.float32([1, -1]), "rmsprop", alpha=0.75, epsilon=1.0)
    # s = 0.75 * 0.01 + 0.25 * 15.97 = 4, root 2;  s = 0.75 * 0.01 + 0.25 * 3.97 = 1, root 1
    optimizer.step(learning_rate=0.5)
    np.testing.assert_allclose(optimizer.state()["square_avg"], [4, 1], rtol=4 * EPS)
    np.testing.assert_allclose(z, [1 - 0.5 * np.sqrt(15.97) / 3, 1 + 0.5 * np.sqrt(3.97) / 2], rtol=0, atol=4 * EPS)


def test_with_a_warm_up_the_size_of_the_gradient_does_not_change_the_first_step():
    z = np.zeros(3, np.float32)
    settings = OptimizerSettings(rmsprop_epsilon=1e-10, rmsprop_momentum=0, warm_up_updates=1)
    Bound(settings, z, np.float32([1, 1e-3, 1e-5])).step(learning_rate=0.5)
    np.testing.assert_allclose(z, -5, rtol=1e-3)


def test_rmsprop_tf_by_hand():
    z = np.array([1.0, 1.0], np.float32)
    optimizer = rmsprop(z, np.array([np.sqrt(12), 0.0], np.float32), "rmsprop-tf", alpha=0.75, epsilon=0.25)
    # s = 0.75 * 1 + 0.25 * 12 = 3.75, + 0.25 = 4, root 2;  s = 0.75 * 1 + 0.25 * 0 = 0.75, + 0.25 = 1
    optimizer.step(learning_rate=0.5)
    np.testing.assert_allclose(optimizer.state()["square_avg"], [3.75, 0.75], rtol=4 * EPS)
    np.testing.assert_allclose(z, [1 - 0.5 * np.sqrt(12) / 2, 1.0], rtol=0, atol=4 * EPS)


@pytest.mark.parametrize("alpha", [0.0, 0.9, 0.99, 0.99999])
def test_torch_form_matches_torch_rmsprop(alpha):
    rng = np.random.default_rng(0)
    num_parameters = (1 << 17) + 1003
    z = rng.normal(size=num_parameters).astype(np.float32)
    expected = torch.nn.Parameter(torch.from_numpy(z.astype(np.float64)))
    reference = torch.optim.RMSprop([expected], lr=0.01, alpha=alpha, eps=1e-5)
    reference.state[expected] = {"step": torch.tensor(0.0), "square_avg": torch.full((num_parameters,), 1e-7).double()}
    tolerance = np.zeros(num_parameters)
    gradient = np.zeros(num_parameters, np.float32)
    optimizer = rmsprop(z, gradient, "rmsprop", alpha=alpha, epsilon=1e-5)
    for _ in range(20):
        gradient[:] = rng.normal(size=num_parameters) * 10.0 ** rng.uniform(-8, 2, num_parameters)
        expected.grad = torch.from_numpy(gradient.astype(np.float64))
        before = expected.detach().numpy().copy()
        reference.step()
        optimizer.step(learning_rate=0.01)
        # The reference uses float64. A float32 operation rounds by at most EPS / 2. The subtraction rounds z, relative
        # to the larger z. The step's relative error comes from four operations, three constants, and half the error of
        # the mean square (three roundings per step, accumulated over twenty steps).
        after = expected.detach().numpy()
        tolerance += EPS * np.maximum(np.abs(before), np.abs(after)) + 20 * EPS * np.abs(after - before)
    assert (np.abs(z - after) <= tolerance).all()
    np.testing.assert_allclose(optimizer.state()["square_avg"], reference.state[expected]["square_avg"], rtol=35 * EPS)


@pytest.mark.parametrize("form", ["rmsprop", "rmsprop-tf"])
def test_step_scales_the_gradient_and_returns_its_own_norm(form):
    gradient = np.random.default_rng(0).normal(size=(1 << 17) + 1003).astype(np.float32)
    z, other = np.zeros((2, gradient.size), np.float32)
    halved = gradient / 2
    norm = rmsprop(z, gradient, form, alpha=0.9, epsilon=1e-5).step(0.01, gradient_scale=0.5)
    rmsprop(other, halved, form, alpha=0.9, epsilon=1e-5).step(0.01)
    assert norm == pytest.approx(np.linalg.norm(z), rel=1e-4)
    np.testing.assert_allclose(z, other, rtol=1e-6)


def test_learning_rate_can_change_between_steps():
    z = np.zeros(4, np.float32)
    optimizer = rmsprop(z, np.ones(4, np.float32), "rmsprop", alpha=0.5, epsilon=1e-5)
    optimizer.step(learning_rate=1.0)
    first = z.copy()
    optimizer.step(learning_rate=0.0)
    np.testing.assert_array_equal(z, first)


@pytest.mark.parametrize(("beta1", "beta2"), [(0.9, 0.999), (0.0, 0.9), (0.5, 0.5)])
def test_adam_matches_torch(beta1, beta2):
    rng = np.random.default_rng(0)
    num_parameters = (1 << 17) + 1003
    z = rng.normal(size=num_parameters).astype(np.float32)
    expected = torch.nn.Parameter(torch.from_numpy(z.astype(np.float64)))
    reference = torch.optim.Adam([expected], lr=0.01, betas=(beta1, beta2), eps=1e-5)
    gradient = np.zeros(num_parameters, np.float32)
    optimizer = adam(z, gradient, beta1, beta2, 1e-5)
    tolerance = np.zeros(num_parameters)
    for _ in range(20):
        gradient[:] = rng.normal(size=num_parameters) * 10.0 ** rng.uniform(-8, 2, num_parameters)
        expected.grad = torch.from_numpy(gradient.astype(np.float64))
        before = expected.detach().numpy().copy()
        reference.step()
        optimizer.step(learning_rate=0.01)
        # The tolerance is derived as for RMSprop, but the mean gradient has terms of both signs. Its rounding errors
        # scale with the largest term, which is bounded by the step that a single gradient would cause.
        after = expected.detach().numpy()
        largest = 0.01 * (1 - beta1) / np.sqrt(1 - beta2) + np.abs(after - before)
        tolerance += EPS * np.maximum(np.abs(before), np.abs(after)) + 20 * EPS * largest
    assert (np.abs(z - after) <= tolerance).all()
    state = reference.state[expected]
    np.testing.assert_allclose(optimizer.state()["square_avg"], state["exp_avg_sq"], rtol=35 * EPS)
    assert optimizer.state()["num_steps"] == 20


def test_adam_continues_from_its_state():
    rng = np.random.default_rng(0)
    gradients = rng.normal(size=(4, 9)).astype(np.float32)
    (z, other), gradient = np.zeros((2, 9), np.float32), np.zeros(9, np.float32)
    saved, loaded = adam(z, gradient, 0.9, 0.999, 1e-5), adam(other, gradient, 0.9, 0.999, 1e-5)
    for k, each in enumerate(gradients):
        gradient[:] = each
        saved.step(0.01)
        if k == 1:
            loaded.load_state(saved.state())
            other[:] = z
        elif k > 1:
            loaded.step(0.01)
    np.testing.assert_array_equal(other, z)


def test_means_of_a_zero_gradient_do_not_become_subnormal():
    z, gradient = np.ones((2, 3), np.float32)
    optimizer = adam(z, gradient, 0.9, 0.9, 1e-5)
    for _ in range(1000):
        optimizer.step(learning_rate=1e-3)
        gradient[0] = 0
        for name in ("average", "square_avg"):
            means = optimizer.state()[name]
            assert not 0 < means[0] < np.finfo(np.float32).tiny
            assert means[1] > 0
