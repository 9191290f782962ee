"""SlowMo (Wang et al. 2020, arXiv 1910.00643, Algorithm 1): push-sum, and now and then a step with slow momentum."""

from collections.abc import Mapping

import numpy as np
from pydantic import Field

from galampi.gossip import MethodSetup, PushSumMethod, Step


class SlowMo(PushSumMethod):
    """After each period: u <- beta u + (start - mean x) / rate, and x <- start - rate u."""

    class Settings(PushSumMethod.Settings):
        """The table [gossip] of a job."""

        period: int = Field(12, ge=1)  # Optimizer steps between two slow steps.
        beta: float = Field(0.5, ge=0, lt=1)  # Slow momentum. With 0, the ranks only take their exact mean.

    def __init__(self, setup: MethodSetup) -> None:
        super().__init__(setup)
        self.start, self.momentum = self.parameters[self.is_trained], np.zeros_like(self.parameters[self.is_trained])

    def after_step(self, step: Step) -> None:
        """Send, and take a slow step at the end of a period."""
        super().after_step(step)
        is_due = step.number % self.settings.period == 0 and step.learning_rate > 0
        if is_due and self.average(self.parameters, self.push_sum_weight):
            progress = self.start - self.parameters[self.is_trained]
            self.momentum = self.settings.beta * self.momentum + progress / step.learning_rate
            self.start -= step.learning_rate * self.momentum
            self.parameters[self.is_trained] = self.start

    def state(self) -> dict[str, np.ndarray]:
        """Return the start of the period, and the slow momentum."""
        return {"start": self.start, "momentum": self.momentum}

    def load_state(self, state: Mapping[str, np.ndarray]) -> None:
        """Continue from a checkpoint."""
        self.start, self.momentum = state["start"], state["momentum"]
