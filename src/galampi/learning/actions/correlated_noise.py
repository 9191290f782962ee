"""Exploration by noise that keeps its direction for a while, and comes in many sizes."""

import math
from typing import Self

import numpy as np
import torch

from galampi.learning.policy import TrainablePolicy

_STEPS_OF_A_SIZE = 64
"""Mean number of env steps after which a simulator's noise gets another size."""


class CorrelatedNoise:
    """Normal noise [B, A] of variance 1, divided by a number that is log-uniform between 1 and `size_range`.

    A slow plant averages independent noise away, so that no learner sees what its actions do. Here the correlation
    falls only by the factor 1 - 1 / `num_steps` with each env step.

    No single size suits all plants. Noise that is large enough to show the effect of an action can be ten times the
    error of a good controller, and then the learner never sees the plant near its set point.
    """

    def __init__(self, num_steps: float, size_range: float, shape: tuple[int, ...], generator: torch.Generator) -> None:
        self._kept, self._size_range, self._generator = 1 - 1 / num_steps, size_range, generator
        self._noise, self._sizes = torch.randn(shape, generator=generator), torch.ones(shape[0], 1)

    @classmethod
    def of(cls, policy: TrainablePolicy, num_envs: int) -> Self | None:
        """Return the noise that a policy's job asks for; None if it takes plain samples of the distribution."""
        plan, shape = policy.job.rollouts, (num_envs, *policy.sampler.shape)
        is_plain = plan.noise_duration == plan.noise_range == 1
        return None if is_plain else cls(plan.noise_duration, plan.noise_range, shape, policy.generator)

    def sample(self, policy: TrainablePolicy, outputs: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
        """Return the policy's mode for outputs of its head, plus the next noise times its standard deviation."""
        stds = policy.network.distribution.get_parameter("log_std").detach().exp().numpy()
        return np.asarray(policy.sampler.mode(outputs, masks) + stds * self.draw())

    def mix_sizes(self) -> None:
        """Give each simulator a random size, as it has in the long run. At first all have the largest."""
        self._sizes = self._size_range ** -torch.rand(self._sizes.shape, generator=self._generator)

    def draw(self) -> np.ndarray:
        """Return the noise of the next env step."""
        fresh = torch.randn(self._noise.shape, generator=self._generator)
        self._noise = self._kept * self._noise + math.sqrt(1 - self._kept**2) * fresh
        chances, exponents = torch.rand(2, *self._sizes.shape, generator=self._generator)
        self._sizes = torch.where(chances < 1 / _STEPS_OF_A_SIZE, self._size_range**-exponents, self._sizes)
        return (self._sizes * self._noise).numpy()
