"""Running moments of the advantages, by which PPO normalises them."""

import math

import numpy as np

from galampi.learning.normalization.observation_moments import MAX_VALUE
from galampi.learning.vectors import standardize_and_average


class AdvantageMoments:
    """Running mean and mean square of the advantages, over the last ten or so minibatches of all ranks.

    A rank with one simulator has a handful of rows in a minibatch, too few for a mean and a deviation of their own.

    Attributes:
        moments: [2] float32, a part of the vector that ranks average.
    """

    SIZE = 2
    _RATE = 0.1

    def __init__(self, moments: np.ndarray, gradient: np.ndarray) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [SIZE] float32 each."""
        self.moments, self._means = moments, gradient
        self.moments[:] = 0, 1

    def normalized(self, advantages: np.ndarray, valid: np.ndarray, min_std: float) -> np.ndarray:
        """Return normalised advantages [N], and store their means over the rows where `valid` [N] is 1 for `step`."""
        mean, square = self.moments.tolist()
        std = max(math.sqrt(max(square - mean * mean, 0.0)), min_std)
        result, new_mean, new_square = standardize_and_average(advantages, valid, mean, std)
        self._means[0], self._means[1] = min(max(new_mean, -MAX_VALUE), MAX_VALUE), min(new_square, MAX_VALUE**2)
        return result

    def step(self) -> None:
        """Move the moments towards the means of the last minibatch, which allreduce may have averaged."""
        (mean, square), (new_mean, new_square) = self.moments.tolist(), self._means.tolist()
        if new_square:
            self.moments[:] = mean + self._RATE * (new_mean - mean), square + self._RATE * (new_square - square)
