"""PPO with a behaviour cloning term, from a file with one line for each demonstrated step: observation, then action."""

from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from galampi.learning import Batch, Objective, Setup


class Cloning(Objective):
    """Adds the negative log probability of demonstrated actions; its weight falls to 0 over the run."""

    def __init__(self, setup: Setup, file: str, weight: float) -> None:
        super().__init__(setup)
        table = np.loadtxt(Path(setup.job.modules_folder, file), np.float32, delimiter=",")
        self.observations, self.actions = table[:, :-1], torch.from_numpy(table[:, -1]).long()
        self.weight = weight

    def forward(self, batch: Batch) -> Tensor:
        """Return PPO's loss plus the cloning term, for as many random demonstrations as the minibatch has rows."""
        rows = np.random.randint(len(self.actions), size=len(batch.actions))
        distribution = batch.predict(batch.encode(self.observations[rows])).distribution
        cloning = -distribution.log_prob(self.actions[rows]).mean()
        batch.record(cloning=cloning)
        return super().forward(batch) + self.weight * (1 - batch.progress) * cloning
