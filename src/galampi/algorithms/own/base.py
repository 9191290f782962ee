"""The class that a user's learner subclasses, and what it is created with; see docs/extending.md."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn
from torch.distributions import Distribution

from galampi.algorithms.own import settings
from galampi.algorithms.own.buffer import Buffer, Transitions
from galampi.job import Job
from galampi.learning.networks.actor_critic import ActorCritic


class Policy(nn.Module):
    """The network that acts, and that a run stores, evaluates and exports. It takes observations [N, *shape]."""

    def __init__(self, network: ActorCritic) -> None:
        super().__init__()
        self.network = network

    def forward(self, observations: Tensor) -> Distribution:
        """Return the distribution of actions."""
        return self.network.distribution_of(self.outputs(observations), None)

    def outputs(self, observations: Tensor) -> Tensor:
        """Return the outputs [N, num_outputs] of the policy head, from which `distribution` makes that distribution."""
        outputs: Tensor = self.network.policy(self.network.extract(0, observations))
        return outputs

    def values(self, observations: Tensor) -> Tensor:
        """Return the outputs [N] of the value head. Exports have it too, but only a loss that uses it trains it."""
        values: Tensor = self.network(observations)[1]
        return values

    @property
    def distribution(self) -> Any:
        """The module of `network.distribution`."""
        return self.network.distribution


class LearnerSetup(NamedTuple):
    """The argument of a learner.

    Attributes:
        job: The job.
        settings: The table `learner`, as the learner's class `Settings`.
        policy: The policy.
        observation_shape: Shape of one observation in a minibatch.
        action_space: gymnasium space of the actions in a minibatch.
    """

    job: Job
    settings: Any
    policy: Policy
    observation_shape: tuple[int, ...]
    action_space: Any

    @property
    def observation_size(self) -> int:
        """Number of values in one observation."""
        return math.prod(self.observation_shape)


class OffPolicyLearner(nn.Module):
    """A learner of your own. A subclass creates its networks, and defines `loss`.

    Ranks average all its parameters, also frozen ones. Checkpoints hold these, its torch buffers, and its optimizer.

    Attributes:
        settings: The table `learner`, as an instance of `Settings`.
        policy: The policy.
        buffer: The transitions of this rank and of those that it gossips with; it is there from the first `loss` on.
        num_steps: Number of the running optimizer step, from 0; it continues after a resume.
        progress: Fraction in [0, 1] of the run that is done.
    """

    Settings: TypeAlias = settings.Settings
    """The pydantic model of the table `learner`. Subclass it to add settings, or to change defaults."""
    network_defaults: ClassVar[Mapping[str, Any]] = {}
    """Defaults for the table `network`, such as the `distribution` that the learner needs."""

    buffer: Buffer

    def __init__(self, setup: LearnerSetup) -> None:
        super().__init__()
        self.settings, self.policy = setup.settings, setup.policy
        self.num_steps, self.progress = 0, 0.0
        self._terms: dict[str, float] = {}

    def loss(self, batch: Transitions) -> Tensor | Mapping[str, Tensor]:
        """Return the losses of a minibatch, each by the name of the attribute whose parameters it trains.

        A single loss trains all parameters. Parameters without a gradient take no step.
        """
        raise NotImplementedError("a learner must define loss(self, batch)")

    def after_step(self) -> None:
        """Change parameters in place after an optimizer step, as a target network needs. Gradients are off."""

    def make_optimizer(self, parameters: Sequence[tuple[str, nn.Parameter]], lr: float) -> Any:
        """Return a torch optimizer, or a list of them, for pairs of a name and a parameter. The default is Adam."""
        return torch.optim.Adam(parameters, lr=lr, fused=True)

    def record(self, /, **terms: Tensor | float) -> None:
        """Record numbers under their names, for the results and the report. A tensor counts with its mean."""
        for name, value in terms.items():
            self._terms[name] = float(value.detach().float().mean() if isinstance(value, Tensor) else value)
