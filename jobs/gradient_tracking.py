"""Gradient tracking (DIGing of Nedić et al. 2017, arXiv 1607.03218): step along an estimate of the mean gradient."""

import numpy as np

from galampi.gossip import Method, MethodSetup, Step


class GradientTracking(Method):
    """y_i <- sum_j w_ij y_j + g_i - (the last g_i), and x_i <- sum_j w_ij x_j - rate y_i.

    The mean of y is the mean gradient, so SGD reaches the exact optimum also if the data of the ranks differ. A resume
    starts y anew, because checkpoints of different ages would shift that mean for ever.
    """

    def __init__(self, setup: MethodSetup) -> None:
        super().__init__(setup)
        self.trained = self.is_trained[: self.gradient.size]
        self.tracker = np.zeros_like(self.gradient[self.trained])
        self.last_gradient = self.tracker.copy()

    def before_step(self, step: Step) -> None:
        """Replace the gradient by y. Once a neighbour has stopped, the rank ends with its own gradients."""
        gradient = self.gradient[self.trained]
        if self.mix(self.tracker) and self.mix(self.parameters):
            self.tracker += gradient - self.last_gradient
            self.gradient[self.trained], self.last_gradient = self.tracker, gradient
