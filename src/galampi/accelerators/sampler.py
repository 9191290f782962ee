"""Draws from the default distribution in numpy, with the noise of a whole rollout drawn at once."""

import numpy as np
import torch

from galampi.accelerators.likelihood import Likelihood, likelihood
from galampi.learning.actions.distributions import ActionDistribution
from galampi.learning.actions.sampler import Sampler
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.rollouts.rollout import flatten_steps


def masked(outputs: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
    """Apply action masks [N, n] to outputs [N, n], as `ActionDistribution` does."""
    return outputs if masks is None else np.where(masks, outputs, np.finfo(outputs.dtype).min)


class CompiledSampler(Sampler):
    """Accelerator of `Sampler` for an `ActionDistribution`."""

    def __init__(self, network: ActorCritic, generator: torch.Generator) -> None:
        super().__init__(network, generator)
        distribution = network.distribution
        assert isinstance(distribution, ActionDistribution)
        self._log_std, self._max_log_std = distribution.log_std.detach().numpy(), distribution.max_log_std.numpy()
        self._sizes, self._num_logits = np.array(distribution.sizes, np.int64), sum(distribution.sizes)
        self._start = int(self._actuation.min_values.flat[0])

    def begin(self, num_steps: int, num_envs: int) -> None:
        """Draw the noise: Gumbel noise, -log E with E ~ Exp(1), for logits; normal noise for means."""
        gumbel = -torch.empty(num_steps, num_envs, self._num_logits).exponential_(generator=self._generator).log_()
        normal = torch.randn(num_steps, num_envs, len(self._log_std), generator=self._generator)
        self._noise = torch.cat([gumbel, normal], -1).numpy()
        self._outputs, self._log_stds = np.empty_like(self._noise), np.empty(normal.shape, np.float32)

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
