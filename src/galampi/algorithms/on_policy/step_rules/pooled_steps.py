"""Lets ranks that share the moments of RMSprop or Adam act as the one optimizer of allreduce."""

import math
from typing import Any

import numpy as np

from galampi.algorithms.on_policy.step_rules.gradient_ratio import MatchedSteps
from galampi.learning.optimizers.optimizer import Optimizer

_WINDOW = 100
"""Number of optimizer steps in the running mean of the gradient's square."""


class PooledSteps(MatchedSteps):
    """The steps of `learner.pool_gradients`. Three rules remove what still differs from allreduce.

    - **Every gradient counts the same.** The ranks' mean of the moments is weighted by the push-sum weights, which vary
      by a factor of six. Unequal weights would waste a part of the batch, so a gradient at the weight w enters the
      moments 1 / w times.
    - **Clipping looks at the mean gradient of all ranks.** A rare reward makes one rank's gradient long, but hardly
      the mean. Clipping it by its own norm would remove the gradients that say most.
    - **The gradient ratio is that of the steps.** The optimizer divides each value by its typical size. Ranks agree
      most on the large values, so the plain gradients would suggest too much agreement, and the steps would be short.

    Attributes:
        norms: [2] float32, the number of gradients up to `_WINDOW`, and the running mean of their squared norms.
    """

    _optimizer: Optimizer

    def __init__(self, *arguments: Any) -> None:
        """Take the arguments of `MatchedSteps`, with RMSprop or Adam as the optimizer."""
        super().__init__(*arguments)
        self.norms = np.zeros(2, np.float32)
        self._relative = np.empty_like(self._gradient)

    def norm_of_mean(self, own_norm: float) -> float:
        """Count this rank's gradient, and return the norm of the ranks' mean if all others have the usual norm."""
        count, usual = self.norms.tolist()
        count = min(count + 1, _WINDOW)
        usual += (own_norm**2 - usual) / count
        self.norms[:] = count, usual
        return self.ratio * math.sqrt(usual + (own_norm**2 - usual) / self._num_ranks)

    def step(self, learning_rate: float, scale: float = 1.0, clip: float = 1.0, weight: float = 1.0) -> float:
        """Take the step of `MatchedSteps` at a push-sum weight."""
        self._optimizer.repeats = 1 / (weight * scale)
        return super().step(learning_rate, scale, clip)

    def _measured(self, clip: float) -> np.ndarray:
        self._optimizer.divide_by_size(self.ratios[0].value * clip, out=self._relative)
        return self._relative
