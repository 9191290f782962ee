"""SOAP: against the paper's algorithm and Adam, with degenerate gradients, and in whole learners."""

import math

import numpy as np
import pytest
import torch
from support.learners import learn, start_learner

from galampi.algorithms.on_policy.advantages import gae
from galampi.job import load_job
from galampi.learning.flat_vector import FlatVector
from galampi.learning.optimizers.settings import OptimizerSettings
from galampi.learning.optimizers.soap import BASIS_EVERY, MAX_SIDE, Soap

BETA1, BETA2, EPSILON, RATE = 0.9, 0.95, 1e-8, 0.01


class Weights:
    """Parameters that start at 0, with their optimizer."""

    def __init__(self, *shapes):
        self.parameters = [torch.nn.Parameter(torch.zeros(shape)) for shape in shapes]
        settings = OptimizerSettings(optimizer="soap", adam_beta1=BETA1, adam_beta2=BETA2, adam_epsilon=EPSILON)
        self.soap = Soap(settings, [(str(k), each) for k, each in enumerate(self.parameters)])
        self.vector = FlatVector({"policy": sum(map(math.prod, shapes)), "optimizer": self.soap.num_moments})
        self.vector.attach("policy", self.parameters)
        self.soap.attach(self.vector)

    def follow(self, gradients, **factors):
        """Take a step for each gradient of the last parameter, and return that parameter."""
        for gradient in gradients:
            self.vector.gradients[self.parameters[-1]].numpy()[:] = gradient
            self.soap.step(RATE, **factors)
        return self.parameters[-1].detach().numpy().copy()


def draw(shape, num_steps=3 * BASIS_EVERY + 5):
    """Return gradients with correlated rows and columns."""
    return np.random.default_rng(0).normal(size=(num_steps, *shape)).cumsum(1).cumsum(-1).astype(np.float32)


def plain_soap(gradients):
    """Algorithm 3 of Vyas et al. in float64, with bias corrections. Marked lines are not in the paper."""
    w = m = v = np.zeros(gradients[0].shape)
    q_left, q_right = map(np.eye, w.shape)
    left = right = 0
    for t, g in enumerate(gradients.astype(np.float64), 1):
        m = BETA1 * m + (1 - BETA1) * g
        rotated = q_left.T @ m @ q_right / (1 - BETA1**t)
        v = BETA2 * v + (1 - BETA2) * (q_left.T @ g @ q_right) ** 2
        v = np.maximum(v, rotated**2 * (1 - BETA2**t))  # Ours.
        w = w - RATE * q_left @ (rotated / (np.sqrt(v / (1 - BETA2**t)) + EPSILON)) @ q_right.T
        left, right = BETA2 * left + (1 - BETA2) * g @ g.T, BETA2 * right + (1 - BETA2) * g.T @ g
        if t % BASIS_EVERY == 0:
            new_left, new_right = (
                np.linalg.eigh(c)[1] if len(c) <= MAX_SIDE else np.eye(len(c)) for c in (left, right)
            )
            v = (new_left.T @ q_left) ** 2 @ v @ (q_right.T @ new_right) ** 2  # Ours.
            q_left, q_right = new_left, new_right
    return w


@pytest.mark.parametrize("shape", [(3, 5), (4, 4), (1, 4), (4, 1), (3, 2, 2), (2, MAX_SIDE + 1), (MAX_SIDE + 1, 2)])
def test_steps_are_those_of_the_plain_algorithm(shape):
    gradients = draw(shape)
    expected = plain_soap(gradients.reshape(len(gradients), shape[0], -1))
    found = Weights((3,), (0, 2), (2, 3), shape).follow(gradients)
    np.testing.assert_allclose(found, expected.reshape(shape), atol=RATE / 100)


@pytest.mark.parametrize("shape", [(7,), (1, MAX_SIDE + 1)])
def test_vectors_and_wide_layers_get_the_steps_of_adam(shape):
    weight = torch.nn.Parameter(torch.zeros(shape))
    adam = torch.optim.Adam([weight], RATE, (BETA1, BETA2), EPSILON)
    for gradient in draw(shape):
        weight.grad = torch.from_numpy(gradient)
        adam.step()
    np.testing.assert_allclose(Weights(shape).follow(draw(shape)), weight.detach().numpy(), atol=RATE / 100)


def test_factors_of_gossip_scale_the_step():
    plain, scaled = Weights((3, 5)).follow(draw((3, 5))), Weights((3, 5)).follow(draw((3, 5)), scale=3, ratio=0.5)
    np.testing.assert_allclose(scaled, 6 * plain, atol=RATE / 100)


@pytest.mark.parametrize("network", [{}, {"network.recurrent": "gru"}, {"network.separate": False}])
def test_value_factor_applies_to_all_that_leaves_the_actions_alone(network):
    learner, _ = start_learner(load_job(None, {"environment.id": "Pendulum-v1", "learner.optimizer": "soap"} | network))
    parameters = list(learner.policy.network.parameters())
    outputs, *_ = learner.policy.network(torch.ones(2, 3))
    of_actions = outputs.sum() + learner.policy.network.distribution.log_std.sum()
    gradients = torch.autograd.grad(of_actions, parameters, allow_unused=True)
    learner.parameters[:], learner.gradient[: learner.parameters.size] = 0, 1
    learner.apply_gradient(RATE)
    for parameter, gradient in zip(parameters, gradients, strict=True):
        np.testing.assert_allclose(parameter.detach(), -RATE * (3 if gradient is None else 1), rtol=0.02)


def test_zero_gradients_move_nothing():
    assert not Weights((3, 5)).follow(0 * draw((3, 5))).any()


def test_weights_of_an_input_that_is_always_zero_stay():
    found = Weights((8, 5)).follow(draw((8, 5)) / 1000 * [1, 1, 0, 1, 1])
    assert np.abs(found[:, 2]).max() < RATE < np.abs(found).max()


def test_momentum_of_other_ranks_gives_steps_like_one_own_gradient():
    weights = Weights((3, 5))
    weights.follow(0 * draw((3, 5)))
    weights.vector.values("optimizer")[:] = 1
    found = weights.follow(np.zeros((200, 3, 5)))
    np.testing.assert_allclose(found, -RATE / (1 - BETA1 / math.sqrt(BETA2)), rtol=0.05)


@pytest.mark.parametrize("raises", [True, False])
def test_failed_decomposition_keeps_the_basis(monkeypatch, raises):
    def fail(matrix):
        if raises:
            raise torch.linalg.LinAlgError
        return torch.return_types.linalg_eigh((matrix[0], matrix * math.nan))

    monkeypatch.setattr(torch.linalg, "eigh", fail)
    unrotated = Weights((15,)).follow(draw((3, 5)).reshape(-1, 15))
    np.testing.assert_array_equal(Weights((3, 5)).follow(draw((3, 5))).ravel(), unrotated)


def test_loaded_state_continues_bit_for_bit():
    first, second = Weights((3, 5)), Weights((3, 5))
    second.vector.values("policy")[:] = first.follow(draw((3, 5))).ravel()
    second.soap.load_state(first.soap.state())
    np.testing.assert_array_equal(first.follow(draw((3, 5))), second.follow(draw((3, 5))))


def test_steps_do_not_depend_on_the_number_of_threads():
    before, found = torch.get_num_threads(), []
    for num_threads in (1, 2):
        torch.set_num_threads(num_threads)
        found.append(Weights((64, 300)).follow(draw((64, 300))))
        assert torch.get_num_threads() == num_threads
    torch.set_num_threads(before)
    np.testing.assert_array_equal(*found)


@pytest.mark.parametrize(
    ("settings", "num_updates"),
    [
        ({"learner.preset": "ppo"}, 8),
        ({"learner.preset": "a2c"}, 400),
        pytest.param({"learner.preset": "ppo", "network.recurrent": "gru"}, 8, marks=pytest.mark.slow),
    ],
)
def test_learner_improves_on_cartpole(settings, num_updates):
    job = load_job(None, {"environment.id": "CartPole-v1", "learner.optimizer": "soap"} | settings)
    learner, collector = start_learner(job)
    learn(learner, collector, num_updates, 5e-3)
    episodes = [each for _ in range(640 // job.learner.rollout_length) for each in collector.collect()[1]]
    assert np.mean([each.episodic_return for each in episodes]) > 66  # Three times random play.


@pytest.mark.parametrize(("of_policy", "of_values"), [(0.8, 0.92), (1, 1)])
def test_values_learn_returns_with_their_own_lambda(of_policy, of_values):
    given = {"gamma": 0.9, "gae_lambda": of_policy, "min_value_lambda": 0.92, "normalize_returns": False}
    learner, collector = start_learner(load_job("cartpole", {"learner": given | {"preset": "ppo"}}))
    rollout, _ = collector.collect()
    batch = next(learner.minibatches(rollout))
    np.testing.assert_array_equal(batch.old_value, rollout.values.ravel()[batch.rows])
    arrays = rollout.rewards, rollout.values[:-1], rollout.values[1:], rollout.terminated, rollout.truncated
    for found, lambda_ in ((batch.advantage, of_policy), (batch.target - batch.old_value, of_values)):
        np.testing.assert_allclose(found, gae(*arrays, 0.9, lambda_).ravel()[batch.rows], atol=1e-5)
