"""CHOCO-SGD (Koloskova et al. 2019, arXiv 1902.00340): gossip of compressed differences, on a fixed graph."""

from typing import Literal

import numpy as np
from pydantic import Field

from galampi.gossip import Method, MethodSetup, Step


class ChocoSGD(Method):
    """q_i = Q(x_i - h_i), h_i <- h_i + q_i, and x_i <- x_i + gamma sum_j w_ij (h_j - h_i).

    h_i is the copy of x_i that the neighbours know. It approaches x_i, so the error of the compression Q vanishes.
    """

    class Settings(Method.Settings):
        """The table [gossip] of a job."""

        gamma: float = Field(0.8, gt=0, le=1)
        """Step size of the averaging. Coarser compression needs a smaller one."""
        compression: Literal["bfloat16", "int8"] = "int8"
        """The compression Q."""

    def __init__(self, setup: MethodSetup) -> None:
        super().__init__(setup)
        self.known = np.zeros_like(self.parameters[self.is_trained])  # h_i
        self.mean_known = np.zeros_like(self.known)  # sum_j w_ij h_j

    def after_step(self, step: Step) -> None:
        """Send the compressed difference, and move towards the neighbours. Running statistics are mixed exactly."""
        changes = self.gather(self.parameters[self.is_trained] - self.known, self.settings.compression)
        if changes and self.mix(others := self.parameters[~self.is_trained]):
            self.known += changes[self.rank]
            self.mean_known += sum(weight * changes[rank] for rank, weight in self.mixing_weights.items())
            self.parameters[self.is_trained] += self.settings.gamma * (self.mean_known - self.known)
            self.parameters[~self.is_trained] = others
