"""Estimate of r, with which ranks that average parameters take the steps of ranks that average gradients."""

import math

import numpy as np
import torch

SKETCH_SIZE = 251
"""Length of the sketch of a gradient. As a prime it divides the width of no usual layer."""


class GradientRatio:
    """Running estimate of r, the norm of the mean gradient of all ranks over the norm of one rank's gradient.

    If the gradients of n ranks have the correlation rho, the mean square of their mean is

        r^2 = rho + (1 - rho) / n,    rho = E[g_i g_j] / E[|g|^2]

    times that of one gradient. Each message carries a sketch of its sender's last gradient g_j, and the receiver
    compares it with that of its own g_i. A sketch adds up the parts of a gradient with fixed random signs, which
    preserves inner products on average.

    Attributes:
        num_ranks: n.
        means: [3] float32, the number of comparisons, and the running means of g_i g_j and of |g|^2.
    """

    def __init__(self, num_ranks: int, gradient: np.ndarray, sketch: np.ndarray, decay: float) -> None:
        """Keep references to the gradient [P] and to its `sketch` in the message; `decay` is that of the means."""
        self.num_ranks = num_ranks
        self.means = np.zeros(3, np.float32)
        self._max_count = 1 / (1 - decay)
        num_parts, num_rest = divmod(gradient.size, SKETCH_SIZE)
        self._parts = torch.from_numpy(gradient[: gradient.size - num_rest]).view(num_parts, SKETCH_SIZE).t()
        self._rest = gradient[gradient.size - num_rest :]
        self._signs = torch.from_numpy(np.random.default_rng(0).choice(np.array([-1, 1], np.float32), num_parts))
        self._sketch = sketch
        self._received: list[np.ndarray] = []

    @property
    def value(self) -> float:
        """r, in [1 / sqrt(n), 1]."""
        _, product, square = self.means.tolist()
        correlation = min(max(product / square, 0.0), 1.0) if square else 0.0
        return math.sqrt(correlation + (1 - correlation) / self.num_ranks)

    def receive(self, sketch: np.ndarray) -> None:
        """Keep the sketch [SKETCH_SIZE] in another rank's message for the next `measure`."""
        self._received.append(sketch.copy())

    def measure(self, scale: float) -> None:
        """Write the sketch of the gradient times `scale`, and compare it with the received ones."""
        if self.num_ranks == 1:
            return
        own = self._sketch
        own[:] = torch.mv(self._parts, self._signs).numpy()
        own[: self._rest.size] += self._rest
        own *= scale
        count, product, square = self.means.tolist()
        for other in self._received:
            count = min(count + 1, self._max_count)
            product += (float(own @ other) - product) / count
            square += (float(own @ own + other @ other) / 2 - square) / count
        self.means[:] = count, product, square
        self._received.clear()
