"""Draws from the default distribution in numpy, with the noise of a whole rollout drawn at once."""

import math

import numpy as np
import torch

from galampi.learning.actions.distributions import ActionDistribution
from galampi.learning.actions.sampler import Sampler
from galampi.learning.compiler import IntVector, Matrix, Vector, compiled
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.rollouts.rollout import flatten_steps

Likelihood = tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]
"""log pi(a) [N], entropy [N], and the gradient [N, n + 2 k] of each with respect to outputs and `log_std`."""


@compiled
def likelihood(outputs: Matrix, log_std: Matrix, max_log_std: Vector, actions: Matrix, sizes: IntVector) -> Likelihood:
    """Return the `Likelihood` of actions with d categorical and k normal components, all independent.

    Args:
        outputs: [N, n + k], the logits of each categorical component, then the means.
        log_std: [N, k] or [1, k], log standard deviations.
        max_log_std: [k], values of `log_std` above which the gradient of the entropy is 0.
        actions: [N, d + k], the categorical components, counted from 0, then the normal ones.
        sizes: [d], number of choices of each categorical component; n is their sum.
    """
    (num_rows, width), num_normal = outputs.shape, log_std.shape[1]
    log_prob, entropy = np.zeros(num_rows, np.float32), np.zeros(num_rows, np.float32)
    grad_log_prob = np.zeros((num_rows, width + num_normal), np.float32)
    grad_entropy = np.zeros((num_rows, width + num_normal), np.float32)
    for i in range(num_rows):
        start = 0
        for choice in range(len(sizes)):
            # p = softmax(logits);  H = -sum p log p;  d log p_a = [j = a] - p_j;  d H = -p_j (log p_j + H)
            stop, largest, total, own_entropy = start + sizes[choice], outputs[i, start], np.float32(0), np.float32(0)
            for j in range(start, stop):
                largest = max(largest, outputs[i, j])
            for j in range(start, stop):
                grad_entropy[i, j] = outputs[i, j] - largest
                grad_log_prob[i, j] = np.exp(grad_entropy[i, j])
                total += grad_log_prob[i, j]
            log_total = np.log(total)
            for j in range(start, stop):
                grad_log_prob[i, j] /= -total
                grad_entropy[i, j] -= log_total
                own_entropy += grad_log_prob[i, j] * grad_entropy[i, j]
            chosen = min(max(start + int(actions[i, choice]), start), stop - 1)
            log_prob[i] += grad_entropy[i, chosen]
            entropy[i] += own_entropy
            for j in range(start, stop):
                grad_entropy[i, j] = grad_log_prob[i, j] * (grad_entropy[i, j] + own_entropy)
            grad_log_prob[i, chosen] += 1
            start = stop
        for j in range(num_normal):
            # u = (a - mean) / std;  log p = -u^2 / 2 - log std - log(2 pi) / 2;  H = log std + log(2 pi e) / 2
            log = log_std[min(i, len(log_std) - 1), j]
            inverse_std = np.exp(-log)
            standard = (actions[i, len(sizes) + j] - outputs[i, start + j]) * inverse_std
            log_prob[i] -= standard * standard / 2 + log + math.log(2 * math.pi) / 2
            entropy[i] += log + math.log(2 * math.pi * math.e) / 2
            grad_log_prob[i, start + j], grad_log_prob[i, width + j] = standard * inverse_std, standard * standard - 1
            grad_entropy[i, width + j] = log <= max_log_std[j]
    return log_prob, entropy, grad_log_prob, grad_entropy


def masked(outputs: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
    """Apply action masks [N, n] to outputs [N, n], as `ActionDistribution` does."""
    return outputs if masks is None else np.where(masks, outputs, np.finfo(outputs.dtype).min)


class CompiledSampler(Sampler):
    """Fast path of `Sampler` for an `ActionDistribution`."""

    def __init__(self, network: ActorCritic, generator: torch.Generator) -> None:
        super().__init__(network, generator)
        distribution = network.distribution
        assert isinstance(distribution, ActionDistribution)
        self._log_std, self._max_log_std = distribution.log_std.detach().numpy(), distribution.max_log_std.numpy()
        self._sizes, self._num_logits = np.array(distribution.sizes, np.int64), sum(distribution.sizes)
        self._start, self._draw_noise = int(self._actuation.min_values.flat[0]), distribution.draw_noise

    def begin(self, num_steps: int, num_envs: int) -> None:
        """Draw the noise of all steps."""
        self._noise = self._draw_noise(self._generator, num_steps, num_envs)
        self._outputs = np.empty_like(self._noise)
        self._log_stds = np.empty((num_steps, num_envs, len(self._log_std)), np.float32)

    def draw(self, t: int, outputs: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
        """Return the samples [B, *shape] of step t, and keep their distribution for `log_probs`."""
        self._outputs[t] = outputs = masked(outputs, masks)
        noise = self._noise[t]
        if len(self._log_std):
            self._log_stds[t] = self._log_std
            noise[:, self._num_logits :] *= np.exp(self._log_std)
        return self.mode(outputs + noise, None)

    def log_probs(self, samples: np.ndarray) -> np.ndarray:
        """Return log pi(a) [T, B] of all samples since `begin`."""
        outputs, rows, log_stds = map(flatten_steps, (self._outputs, samples, self._log_stds))
        return self.likelihood(outputs, rows, log_stds)[0].reshape(samples.shape[:2])

    def mode(self, outputs: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
        """Return the most probable samples [B, *shape]."""
        outputs = masked(outputs, masks)
        if not self.shape:
            return np.asarray(outputs.argmax(1))
        if not self._num_logits:
            return outputs
        *logits, means = np.split(outputs, self._sizes.cumsum(), 1)
        return np.column_stack([*(each.argmax(1) for each in logits), means]).astype(self.dtype)

    def to_actions(self, samples: np.ndarray) -> np.ndarray:
        """Convert samples [B, *shape] to the actions that `Simulators.step` takes."""
        return samples + self._start if self._start else samples

    def likelihood(self, outputs: np.ndarray, samples: np.ndarray, log_stds: np.ndarray | None = None) -> Likelihood:
        """Return the `Likelihood` of N samples for masked outputs; with `log_stds` [N, k], or else the current ones."""
        numbers = samples.astype(np.float32).reshape(len(samples), -1)
        log_stds = self._log_std[None] if log_stds is None else log_stds
        return likelihood(outputs, log_stds, self._max_log_std, numbers, self._sizes)
