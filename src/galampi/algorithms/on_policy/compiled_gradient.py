"""The gradient of the default objective with the default distribution, derived by hand.

`fast_paths/choose.py` decides whether it is used; the other files of this learner do not import it.
"""

import math
from collections.abc import Sequence
from typing import Self

import numpy as np
import torch
from torch import Tensor, nn

from galampi.algorithms.on_policy.gradient import Gradient
from galampi.algorithms.on_policy.minibatches import MAX_LOG_RATIO, Minibatch
from galampi.errors import UserError
from galampi.fast_paths.choose import NUM_ROWS, is_plain, random_choices
from galampi.fast_paths.layers import LayerPass
from galampi.fast_paths.sampler import CompiledSampler, masked
from galampi.fast_paths.small_dense import SmallDense, Weights
from galampi.learning.compiler import Float64Vector, Matrix, Vector, compiled
from galampi.learning.learner import Losses
from galampi.learning.networks.trunk_pass import to_numpy


class CompiledGradient:
    """Fast path of `Gradient` for heads, distribution and objective. Autograd continues from the heads if needed."""

    def __init__(self, definition: Gradient, sampler: CompiledSampler) -> None:
        self._definition, self._policy, self._sampler = definition, definition.policy, sampler
        network, vector = self._policy.network, self._policy.vector

        def compile_head(head: nn.Linear) -> SmallDense:
            parameters = head.weight, head.bias
            weights = Weights(*(table[each] for table in (vector.views, vector.gradients) for each in parameters))
            return SmallDense(weights, has_tanh=False)

        self._policy_head, self._value_head = compile_head(network.policy), compile_head(network.value)
        self._grad_log_std = vector.gradients[network.get_parameter("distribution.log_std")].numpy()
        self._needs_autograd = network.recurrence is not None or not isinstance(self._policy.trunk, LayerPass)

    @classmethod
    def compare(cls, definition: Gradient) -> tuple[Self, list[np.ndarray], list[Tensor]] | None:
        """Return a fast path, its results for random numbers and the definition's; None if it does not apply."""
        policy, network = definition.policy, definition.policy.network
        has_plain_heads = all(type(each) is nn.Linear and is_plain(each) for each in (network.policy, network.value))
        is_default = not definition.settings.objective and not list(definition.objective.parameters())
        if not (is_default and has_plain_heads and isinstance(policy.sampler, CompiledSampler)):
            return None
        compiled = cls(definition, policy.sampler)
        outputs, masks, samples = random_choices(network, CompiledSampler(network, torch.Generator().manual_seed(0)))
        values, advantages, target, noise = np.random.default_rng(1).standard_normal((4, NUM_ROWS), np.float32)
        old_log_prob = (
            policy.sampler.likelihood(masked(outputs, masks), samples)[0] + noise if definition.is_ppo else None
        )
        rows, valid = np.arange(NUM_ROWS), (np.arange(NUM_ROWS) > 0).astype(np.float32)
        arrays = rows, samples, advantages, target, target - advantages, valid, masks, old_log_prob
        arguments = Minibatch._make([*arrays, [], None, None]), advantages, 0.3
        gradients, losses = compiled.differentiate(*arguments, outputs, values)
        features = torch.ones(NUM_ROWS, network.policy.in_features)
        leaves = [each.requires_grad_() for each in (torch.tensor(outputs), torch.tensor(values), features)]
        try:
            with torch.enable_grad():
                loss, terms = definition.evaluate(*arguments, *leaves)
        except UserError:  # A changed objective may read observations, which this minibatch lacks.
            return None
        expected = torch.autograd.grad(loss, [*leaves, *network.distribution.parameters()], materialize_grads=True)
        found = [*gradients[:2], np.zeros(features.shape), gradients[2], *map(np.asarray, losses[:-1])]
        return None if terms.terms else (compiled, found, [*expected, *map(torch.tensor, terms[:-1])])

    def compute(self, minibatch: Minibatch, advantages: np.ndarray, progress: float) -> Losses:
        """Write the gradient as `Gradient.compute` does."""
        trunk, activations = self._policy.trunk, minibatch.activations
        if not self._needs_autograd:
            inputs = [*map(to_numpy, trunk.features(activations))]
            gradients, losses = self._through_heads(inputs, minibatch, advantages, progress)
            trunk.backward(activations, gradients)
            return losses
        self._policy.vector.gradient("policy")[:] = 0
        with torch.enable_grad():
            traced = trunk.trace(activations)
            features, _ = self._policy.network.remember(traced, minibatch.memory)
            gradients, losses = self._through_heads([*map(to_numpy, features)], minibatch, advantages, progress)
            products = [(x * torch.from_numpy(gradient)).sum() for x, gradient in zip(features, gradients, strict=True)]
            if (total := sum(products[1:], products[0])).requires_grad:
                self._definition.backpropagate(total, minibatch, traced)
        return losses

    def _through_heads(
        self, features: Sequence[np.ndarray], minibatch: Minibatch, advantages: np.ndarray, progress: float
    ) -> tuple[list[np.ndarray], Losses]:
        """Write the gradients of heads and distribution; return those of each trunk's features, and the terms."""
        outputs, values = self._policy_head(features[0]), self._value_head(features[-1])
        (grad_outputs, grad_values, self._grad_log_std[:]), losses = self.differentiate(
            minibatch, advantages, progress, outputs, values.ravel()
        )
        from_policy = self._policy_head.backward(grad_outputs, features[0], outputs, True)
        from_value = self._value_head.backward(grad_values[:, None], features[-1], values, True)
        return [from_policy, from_value] if len(features) > 1 else [from_policy + from_value], losses

    def differentiate(
        self, minibatch: Minibatch, advantages: np.ndarray, progress: float, outputs: np.ndarray, values: np.ndarray
    ) -> tuple[tuple[np.ndarray, np.ndarray, np.ndarray], Losses]:
        """Return the gradients of the loss with respect to outputs, values and `log_std`, and its terms."""
        settings, masks, terms = self._definition.settings, minibatch.masks, np.empty(5)
        likelihood = self._sampler.likelihood(masked(outputs, masks), minibatch.actions)
        old_log_prob = values[:0] if minibatch.old_log_prob is None else minibatch.old_log_prob
        rows = values, old_log_prob, advantages, minibatch.target, minibatch.valid
        limits = MAX_LOG_RATIO, settings.clip_range or math.inf
        coefficients = settings.value_coefficient, settings.scheduled_entropy_coefficient(progress)
        grad_outputs, *others = _total_loss(*likelihood, *rows, *limits, *coefficients, len(self._grad_log_std), terms)
        return (grad_outputs if masks is None else grad_outputs * masks, others[0], others[1]), Losses._make(
            [*terms.tolist(), {}]
        )


@compiled
def _total_loss(
    log_prob: Vector,
    entropy: Vector,
    log_prob_gradient: Matrix,
    entropy_gradient: Matrix,
    value: Vector,
    old_log_prob: Vector,
    advantage: Vector,
    target: Vector,
    valid: Vector,
    max_log_ratio: float,
    clip_range: float,
    value_coefficient: float,
    entropy_coefficient: float,
    num_continuous: int,
    terms: Float64Vector,
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Compute the gradients of the loss L of a minibatch; an empty `old_log_prob` selects the policy loss of A2C.

        L = mean over the valid rows of (policy loss + c_V value loss - c_H entropy)

    The first four arguments are a `Likelihood`; other arrays are [N]. `terms` [5] receives the first five `Losses`.

    Returns:
        The gradients of L with respect to the outputs [N, n], the values [N], and `log_std` [num_continuous].
    """
    num_outputs = log_prob_gradient.shape[1] - num_continuous
    grad_outputs, grad_values = np.empty((len(value), num_outputs), np.float32), np.empty_like(value)
    grad_log_std = np.zeros(num_continuous, np.float32)
    terms[:] = 0
    num_valid = np.float32(0)
    for i in range(len(valid)):  # With `valid.sum()`, loading this function would import SciPy.
        num_valid += valid[i]
    for i in range(len(valid)):
        weight = valid[i] / num_valid
        if len(old_log_prob):
            log_ratio = log_prob[i] - old_log_prob[i]
            ratio = np.exp(min(log_ratio, max_log_ratio))
            unclipped, clipped = -advantage[i] * ratio, -advantage[i] * min(max(ratio, 1 - clip_range), 1 + clip_range)
            policy_term, grad_log_prob = np.maximum(unclipped, clipped), unclipped * (unclipped >= clipped)
            grad_log_prob *= log_ratio <= max_log_ratio
            terms[3] += weight * (ratio - 1 - log_ratio)
            terms[4] += weight * (abs(ratio - 1) > clip_range)
        else:
            policy_term, grad_log_prob = -log_prob[i] * advantage[i], -advantage[i]
            terms[3] = terms[4] = np.nan
        error = value[i] - target[i]
        terms[0] += weight * policy_term
        terms[1] += weight * error * error
        terms[2] += weight * entropy[i]
        grad_values[i] = weight * value_coefficient * 2 * error
        for j in range(num_outputs + num_continuous):
            grad_row = weight * (grad_log_prob * log_prob_gradient[i, j] - entropy_coefficient * entropy_gradient[i, j])
            if j < num_outputs:
                grad_outputs[i, j] = grad_row
            else:
                grad_log_std[j - num_outputs] += grad_row
    return grad_outputs, grad_values, grad_log_std
