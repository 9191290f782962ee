"""Estimates the gradient ratio r, which scales the optimizer steps of gossip to match the steps of allreduce."""

import math

import numpy as np

from galampi.learning.accelerators.vectors import compare_sketches, sum_chunks

SKETCH_SIZE = 251
"""Length of a gradient sketch. It is prime, so that it does not divide the usual layer widths."""


class GradientRatio:
    """Running estimate of r, the norm of the mean gradient of all ranks over the norm of one rank's gradient.

    If the gradients of n ranks have the correlation rho, the mean square of their mean is

        r^2 = rho + (1 - rho) / n,    rho = E[g_i g_j] / E[|g|^2]

    times that of one gradient. Each message carries a sketch of its sender's last gradient g_j, and the receiver
    compares it with the sketch of its own g_i. A sketch is the sum of a gradient's chunks, each with a fixed random
    sign. It preserves inner products in expectation.

    Attributes:
        num_ranks: n.
        means: [3] float32, the number of comparisons, and the running means of g_i g_j and of |g|^2.
    """

    def __init__(self, num_ranks: int, gradient: np.ndarray, sketch: np.ndarray, decay: float) -> None:
        """Keep references to the gradient [P] and to `sketch`, the slice of the outgoing message that `measure` fills.

        `decay` is the decay rate of the running means.
        """
        self.num_ranks = num_ranks
        self.means = np.zeros(3, np.float32)
        self._max_count = 1 / (1 - decay)
        self._signs = np.random.default_rng(0).choice(np.array([-1, 1], np.float32), gradient.size // SKETCH_SIZE + 1)
        self._gradient, self._sketch = gradient, sketch
        self._received: list[np.ndarray] = []

    @property
    def value(self) -> float:
        """Current estimate of r, in [1 / sqrt(n), 1]."""
        _, product, square = self.means.tolist()
        correlation = min(max(product / square, 0.0), 1.0) if square else 0.0
        return math.sqrt(correlation + (1 - correlation) / self.num_ranks)

    def receive(self, sketch: np.ndarray) -> None:
        """Store a copy of another rank's sketch [SKETCH_SIZE] for the next `measure`."""
        self._received.append(sketch.copy())

    def measure(self, scale: float) -> None:
        """Write the sketch of the gradient times `scale`, and compare it with the received ones."""
        sum_chunks(self._gradient, self._signs, scale, self._sketch)
        while self._received:
            new_product, new_square = compare_sketches(self._sketch, self._received.pop())
            count, product, square = self.means.tolist()
            count = min(count + 1, self._max_count)
            self.means[:] = count, product + (new_product - product) / count, square + (new_square - square) / count
