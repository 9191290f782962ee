"""The class that a user's learner subclasses, what it is created with, and its transitions; see docs/extending.md."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributions import Distribution

from galampi.algorithms.own import settings
from galampi.job import Job
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.normalization.return_moments import compressed
from galampi.learning.off_policy.buffer import ActionRange, TransitionBuffer
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.rollout import as_input


@dataclass(frozen=True)
class Transitions:
    """N env steps.

    Attributes:
        observations: [N, *shape] float32, scaled or normalised as the policy takes them.
        actions: [N] int64 for a Discrete space, else [N, k]. Choices count from 0; [-1, 1] covers the range of a Box.
        rewards: [N] float32, as the environment gave them, unless the job sets `learner.normalize_returns`.
        next_observations: Observations after the actions; at the end of an episode its last observation.
        terminated: [N] bool. An episode that was only truncated has False, so that its return continues.
        indices: [N] int64, places in the buffer.
        next_indices: [N] int64, places of the next steps of the episodes; -1 where the buffer has none.
    """

    observations: Tensor
    actions: Tensor
    rewards: Tensor
    next_observations: Tensor
    terminated: Tensor
    indices: Tensor
    next_indices: Tensor

    @property
    def num_valid(self) -> int:
        """N."""
        return len(self.rewards)


class Buffer(TransitionBuffer[Transitions]):
    """The transitions of a rank: `len(buffer)`, `buffer.sample(n)`, and `buffer[indices]`."""

    def __init__(self, capacity: int, policy: TrainablePolicy, generator: np.random.Generator) -> None:
        self._normalization, self._gamma = policy.normalization, policy.job.learner.gamma
        self._encoding, self._actuation = policy.network.encoding, policy.network.actuation
        super().__init__(capacity, int(np.prod(self._encoding.shape)), ActionRange(self._actuation), generator)

    def sample(self, num_rows: int) -> Transitions:
        """Return transitions that are drawn uniformly."""
        return self[self._draw(num_rows)]

    @property
    def indices(self) -> Tensor:
        """The places of all transitions, the oldest first."""
        places = np.arange(max(self._num_added - self._capacity, 0), self._num_added) % self._capacity
        return torch.from_numpy(places[self._is_usable[places]])

    def __getitem__(self, indices: Any) -> Transitions:
        """Return the transitions at some places [N]. The place -1 gives an arbitrary transition."""
        rows = self._rows.take(places := np.asarray(indices, np.int64).clip(0))
        observed = rows["observations"].swapaxes(0, 1).reshape(-1, *self._encoding.shape)
        inputs = as_input(observed, self._encoding, self._normalization.observation_statistics())
        rewards, terminated = rows["reward"].copy(), rows["terminated"].copy()
        if moments := self._normalization.returns:
            rewards = compressed((rewards - moments.offset() * (1 - self._gamma * ~terminated)) / moments.divisor())
        return Transitions(
            observations=inputs[: len(rows)],
            actions=torch.from_numpy(rows["action"].reshape(-1, *self._actuation.shape).astype(self._actuation.dtype)),
            rewards=torch.from_numpy(rewards),
            next_observations=inputs[len(rows) :],
            terminated=torch.from_numpy(terminated),
            indices=torch.from_numpy(places),
            next_indices=torch.from_numpy(self._following(places)),
        )

    def measure(self, batch: Transitions) -> None:
        """Write the means of a minibatch's observations to the gradient, so that the normalisation follows them."""
        self._normalization.accumulate(self._rows["observations"][batch.indices.numpy(), 0])
        self._normalization.write_gradient()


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

    Settings: TypeAlias = settings.Settings  # noqa: UP040 - Users derive their settings from it.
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
