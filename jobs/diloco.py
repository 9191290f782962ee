"""DiLoCo (Douillard et al. 2023, arXiv 2311.08105): an outer optimizer steps along the mean progress of all ranks."""

from collections.abc import Mapping

import numpy as np
from pydantic import Field

from galampi.gossip import Method, MethodSetup, Step


class DiLoCo(Method):
    """SGD with Nesterov momentum. Its gradient is the start of a period minus the mean of all ranks at its end."""

    class Settings(Method.Settings):
        """The table [gossip] of a job."""

        period: int = Field(8, ge=1)
        """Number of optimizer steps between two outer steps."""
        outer_learning_rate: float = Field(0.7, gt=0, le=1)
        """Learning rate of the outer optimizer. With 1 and no momentum, DiLoCo is FedAvg."""
        outer_momentum: float = Field(0.5, ge=0, lt=1)
        """Momentum of the outer optimizer. The paper has 0.9, for language models."""

    def __init__(self, setup: MethodSetup) -> None:
        super().__init__(setup)
        self.start = self.parameters[self.is_trained]
        self.momentum = np.zeros_like(self.start)

    def after_step(self, step: Step) -> None:
        """Take an outer step at the end of a period. Running statistics and frozen parameters are only averaged."""
        settings = self.settings
        if step.number % settings.period == 0 and self.average(self.parameters):
            gradient = self.start - self.parameters[self.is_trained]
            self.momentum = settings.outer_momentum * self.momentum + gradient
            self.start -= settings.outer_learning_rate * (gradient + settings.outer_momentum * self.momentum)
            self.parameters[self.is_trained] = self.start

    def state(self) -> dict[str, np.ndarray]:
        """Return the state of the outer optimizer."""
        return {"start": self.start, "momentum": self.momentum}

    def load_state(self, state: Mapping[str, np.ndarray]) -> None:
        """Continue from a checkpoint. If those of the ranks differ in age, the outer steps bring them together."""
        self.start, self.momentum = state["start"], state["momentum"]

    def statistics(self) -> dict[str, float]:
        """Return the length of the outer momentum."""
        return {"momentum_norm": float(np.linalg.norm(self.momentum))}
