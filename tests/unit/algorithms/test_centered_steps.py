"""Optimizer steps as if the input of every layer had mean 0."""

import numpy as np
import pytest
import torch
from support.learners import learn, start_learner
from torch import nn

from galampi.algorithms.on_policy.step_rules.centered_steps import CenteredSteps
from galampi.job import load_job, resolve_presets
from galampi.learning.flat_vector import FlatVector, count_values

MEAN = torch.tensor([1.0, 2.0, 3.0, 4.0])


class Layer:
    """A layer whose input channels have the mean `MEAN` and deviation 1, and whose outputs get random gradients."""

    def __init__(self, is_convolution=False, num_outputs=3):
        torch.manual_seed(0)
        self.module = nn.Conv2d(4, num_outputs, 2) if is_convolution else nn.Linear(4, num_outputs)
        self.mean = MEAN[:, None, None].expand(4, 2, 2) if is_convolution else MEAN
        self.vector = FlatVector({"policy": count_values(self.module.parameters())})
        self.vector.attach("policy", self.module.parameters(), [self.module.weight] * is_convolution)
        self.steps = CenteredSteps(self.module, self.vector)

    def backward(self, num_rows=32, size=1.0):
        """Write a centred gradient; return the weight's gradient for the centred inputs."""
        centered = torch.randn(num_rows, *self.mean.shape)
        outputs = size * torch.randn_like(self.module(centered))
        parameters = list(self.module.parameters())
        gradients = torch.autograd.grad(self.module(centered + self.mean), parameters, outputs)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            self.vector.gradients[parameter].copy_(gradient)
        self.steps.center_gradient()
        return torch.autograd.grad(self.module(centered), self.module.weight, outputs)[0]

    def error(self, expected):
        return (self.vector.gradients[self.module.weight] - expected).norm() / expected.norm()


@pytest.mark.parametrize("is_convolution", [False, True])
@pytest.mark.parametrize("num_outputs", [1, 16])
def test_gradient_is_that_of_centered_inputs(is_convolution, num_outputs):
    layer = Layer(is_convolution, num_outputs)
    errors = [layer.error(layer.backward()) for _ in range(60)]
    assert np.median(errors[20:]) < 0.2  # Without centring it is about 2.7.


def test_rare_large_gradient_is_not_subtracted_from_itself():
    layer = Layer()
    for _ in range(40):
        layer.backward()
    assert layer.error(layer.backward(num_rows=1, size=1000)) < 0.25


def test_weights_of_a_dead_input_lose_their_gradient_sooner_than_rmsprop_could_scale_it_up():
    layer = Layer(num_outputs=16)
    gradient = layer.vector.gradients[layer.module.weight]
    layer.backward()
    for _ in range(200):
        layer.vector.gradient("policy")[:] = torch.randn(80)
        gradient[:, 0] = 0
        layer.steps.center_gradient()
    assert gradient[:, 0].abs().max() < 0.01 * 0.99 ** (200 / 2)


def test_zero_gradient_changes_nothing():
    layer = Layer()
    layer.backward(size=0)
    assert not layer.vector.gradient("policy").any() and not layer.steps.state[1:].any()


@pytest.mark.parametrize("is_convolution", [False, True])
def test_step_of_the_weight_leaves_the_output_for_the_mean_input(is_convolution):
    layer = Layer(is_convolution, 16)
    for _ in range(40):
        layer.backward()
    z = layer.vector.values("policy")
    before, outputs = z.copy(), layer.module(layer.mean[None]).detach()

    def take_step():
        z[:] += 0.1
        return 0.1 * z.size**0.5

    norm = layer.steps.after_step(layer.steps.before_step(), take_step())
    # A plain step would add 0.1 for each unit of the inputs' sum.
    assert (layer.module(layer.mean[None]) - outputs - 0.1).abs().max() < 0.02 * 0.1 * layer.mean.sum()
    assert norm == pytest.approx(np.linalg.norm(z - before), rel=1e-5)


def start(**settings):
    job = load_job(None, {"environment.id": "support.image_envs:Corners", "learner.rollout_length": 2} | settings)
    return start_learner(resolve_presets(job, has_large_images=True, num_simulators=16))


@pytest.mark.parametrize(
    ("settings", "is_centered"),
    [
        ({}, True),
        ({"learner.preset": "a2c"}, True),
        ({"learner.center_steps": False}, False),
        ({"learner.center_images": False}, False),
        ({"learner.optimizer": "torch.optim:SGD"}, True),
        ({"network.kind": "support.image_envs:Pixels"}, False),
        ({"network.kind": "support.image_envs:Pixels", "learner.center_images": True}, True),
        ({"environment.id": "CartPole-v1"}, False),
        ({"environment.id": "CartPole-v1", "learner.center_steps": True}, True),
    ],
)
def test_steps_are_centered_by_default_if_images_are(settings, is_centered):
    learner, collector = start(**settings)
    learn(learner, collector)
    assert learner.state().get("centered_steps", np.zeros(2))[1:].any() == is_centered


def test_checkpoint_holds_the_means():
    (learner, collector), (resumed, _) = start(), start()
    learn(learner, collector, 2)
    resumed.load_state(learner.state())
    resumed.gradient[:] = learner.gradient
    for each in (learner, resumed):
        each.apply_gradient(1e-3)
    np.testing.assert_array_equal(resumed.z, learner.z)
