"""The plain code for each computation that has an accelerator. `accelerators/choose.py` has the subclass with them."""

from collections.abc import Callable
from typing import TypeVar

import numpy as np
import torch
from torch import nn

from galampi.learning.actions.sampler import Sampler
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.trunk_pass import TrunkPass
from galampi.learning.optimizers import optimizer

T = TypeVar("T")


class Backend:
    """Chooses the code that policy and learner compute with."""

    def trunk_pass(self, network: ActorCritic) -> type[TrunkPass]:
        """Return the class that runs the trunks."""
        return TrunkPass

    def head(self, module: nn.Linear) -> Callable[[np.ndarray], np.ndarray]:
        """Return a function that applies a head to features [N, width], without a gradient."""
        return torch.no_grad()(lambda features: module(torch.from_numpy(features)).numpy())

    def sampler(self, network: ActorCritic) -> type[Sampler]:
        """Return the class that draws actions."""
        return Sampler

    def optimizer_step(self) -> Callable[..., float]:
        """Return the function that takes a step of RMSprop or Adam."""
        return optimizer.take_step

    def of_learner(self, definition: T, accelerator: str) -> T:
        """Return the object that computes a part of one learner; its folder has `accelerator`, as `module:Name`."""
        return definition


PLAIN = Backend()
