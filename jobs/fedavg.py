"""FedAvg (McMahan et al. 2017, arXiv 1602.05629): each rank learns alone, and now and then all take their mean."""

import numpy as np
from pydantic import Field

from galampi.gossip import Method, Step


class FedAvg(Method):
    """Averages the parameters of all ranks after every `period` optimizer steps. The optimizers stay apart."""

    class Settings(Method.Settings):
        """The table [gossip] of a job."""

        period: int = Field(8, ge=1)
        """Number of optimizer steps between two averages."""

    drift = 0.0

    def after_step(self, step: Step) -> None:
        """Average at the end of a period."""
        if step.number % self.settings.period == 0:
            own = self.parameters.copy()
            if self.average(self.parameters):
                self.drift = float(np.linalg.norm((own - self.parameters)[self.is_trained]))

    def statistics(self) -> dict[str, float]:
        """Return how far this rank was from the mean at the last average."""
        return {"drift": self.drift}
