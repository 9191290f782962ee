"""Corrections by which ranks that average parameters learn like ranks that average gradients."""

import math
from collections.abc import Iterable

import numpy as np
import torch

MOMENTUM = 0.9
"""Momentum of RMSprop on each rank. It spreads a noisy gradient over ten updates, in which gossip averages it."""
_MAX_MEASUREMENTS = 100
"""Number of measurements after which the weight of a new one stays constant."""


def centralize(gradients: Iterable[torch.Tensor]) -> None:
    """Give the gradients of each unit's weights, [units, ...], the mean 0 (Yong et al. 2020, arXiv 2004.01461).

    Pixels and the outputs of ReLUs are never negative, so RMSprop moves all weights of a unit the same way. The longer,
    noisier steps of single ranks would switch off most units of the first convolution. Biases stay as they are.
    """
    for gradient in gradients:
        if gradient.ndim > 1:
            gradient.sub_(gradient.mean(tuple(range(1, gradient.ndim)), keepdim=True))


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


class PpoCorrections:
    """Changes to PPO on one of n ranks that average whole updates instead of gradients.

    They use r = 1 / sqrt(n), as for ranks that agree in nothing, but at least the 1 / 2 of the 4 ranks with which they
    were chosen. With the measured r, long rollouts learned more slowly.
    """

    def __init__(self, num_ranks: int) -> None:
        self._ratio = 1 / math.sqrt(min(num_ranks, 4))

    def kl_coefficient(self, clip_range: float) -> float:
        """Return beta of the KL penalty that replaces PPO's clip, for advantages of size 1.

        A row with advantage A moves towards log q = A / beta, of which averaging leaves about r^2. With the clip, each
        of a rank's few rows could end at the same ratio, whatever the size of A.
        """
        return self._ratio**2 / clip_range

    def update_scale(self, progress: float) -> float:
        """Return the factor on a whole update of PPO, which falls from 2 - r to r as `progress` goes from 0 to 1.

        Long updates make up for what averaging takes away; short ones let ranks agree. Both were chosen by experiment.
        """
        return 1 + (1 - self._ratio) * (1 - 2 * progress)

    def value_targets(
        self, returns: np.ndarray, advantages: np.ndarray, valid: np.ndarray, *, is_shared: bool
    ) -> np.ndarray:
        """Return targets [N] whose errors have the mean of the valid advantages [N], and a multiple of their spread.

        A separate value network gets 1 / sqrt(r) times the spread, a factor chosen by experiment. Averaging shortens
        its updates too, and values that lag behind the policy mislead it, most of all with short rollouts. A network
        that the policy shares gets r times the spread: it would be disturbed by fitting the noise of a rank's few rows.
        """
        factor = self._ratio if is_shared else 1 / math.sqrt(self._ratio)
        spread = advantages - (advantages * valid).sum() / max(valid.sum(), 1)
        return np.asarray(returns + (factor - 1) * spread)
