"""Ratio between the norms of the mean gradient of all ranks and of one rank's gradient."""

import math

import numpy as np
import torch

MOMENTUM = 0.9
"""Momentum of RMSprop on each rank. It spreads a noisy gradient over ten updates, in which gossip averages it."""
_MIN_PPO_RATIO = 0.5
"""Smallest r for the updates and the value targets of PPO: that of 4 ranks, with which they were measured."""
_MAX_MEASUREMENTS = 100
"""Number of measurements after which the weight of a new one stays constant."""


class GradientRatio:
    """Running estimate of r, the norm of the mean gradient of all ranks over the norm of one rank's gradient.

    If the gradients of n ranks have the correlation rho, the mean square of their mean is

        r^2 = rho + (1 - rho) / n

    times that of one gradient. One rank can measure rho alone: the gradients g_a and g_b of two halves of its
    simulators are as independent as those of two ranks. Each is the true gradient mu plus noise, so

        rho = E[g_a g_b] / E[|g|^2],    g = (g_a + g_b) / 2,    E[g_a g_b] = |mu|^2

    Attributes:
        num_ranks: n.
        sums: [3] float32, the number of measurements and the running means of both products.
    """

    def __init__(self, num_ranks: int) -> None:
        self.num_ranks = num_ranks
        self.sums = np.zeros(3, np.float32)

    @property
    def value(self) -> float:
        """r, in [1 / sqrt(n), 1]."""
        _, product, square = self.sums.tolist()
        correlation = min(max(product / square, 0.0), 1.0) if square else 0.0
        return math.sqrt(correlation + (1 - correlation) / self.num_ranks)

    def extrapolate(self, parameters: np.ndarray, start: np.ndarray) -> None:
        """Make PPO's update from `start` to `parameters`, [P] each, 1 / sqrt(r) times as long, in place.

        A rank stops where it has fitted its own rows, or at the clip, so a higher learning rate does not make up for
        all that averaging takes away. The factor was found by experiment; 1 / r overshoots where ranks agree.
        """
        parameters += (1 / math.sqrt(max(self.value, _MIN_PPO_RATIO)) - 1) * (parameters - start)

    def value_targets(self, returns: np.ndarray, advantages: np.ndarray, valid: np.ndarray) -> np.ndarray:
        """Return targets [N] whose errors have the mean of the valid advantages [N], and r times their spread.

        In several passes over its few rows a rank fits their noise, which disturbs layers that the policy shares.
        """
        noise = advantages - (advantages * valid).sum() / max(valid.sum(), 1)
        return np.asarray(returns - (1 - max(self.value, _MIN_PPO_RATIO)) * noise)

    def measure(self, half: torch.Tensor, gradient: torch.Tensor, max_norm: float) -> None:
        """Count the gradients [P] of one half of the rows and of all rows; both are clipped to `max_norm`."""
        square = float(gradient @ gradient)
        if not 0 < square < math.inf:
            return
        # The gradient of the other half is 2 g - g_a.
        product = 2 * float(half @ gradient) - float(half @ half)
        weight = min(1.0, max_norm**2 / square)
        self.sums[0] = min(self.sums[0] + 1, _MAX_MEASUREMENTS)
        self.sums[1:] += (np.array([product, square]) * weight - self.sums[1:]) / self.sums[0]
