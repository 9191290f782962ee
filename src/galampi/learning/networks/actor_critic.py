"""The network of a policy: trunks, an optional recurrent layer, two heads, and the distribution of actions."""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributions import Distribution, Independent

from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.observation_encoding import Encoding, Part, is_within, part_name
from galampi.errors import UserError
from galampi.job import Job, NetworkSettings
from galampi.job.user_modules import explain_user_errors
from galampi.learning.actions.distributions import ActionDistribution
from galampi.learning.networks.architectures import (
    HEAD_GAIN,
    HIDDEN_GAIN,
    RECURRENT_GAIN,
    Layers,
    initialize,
    make_trunk,
    seeded,
    spread_biases,
)
from galampi.learning.networks.recurrence import Memory, Recurrence
from galampi.learning.networks.user_network import make_user_distribution, make_user_trunk


class ActorCritic(nn.Module):
    """Policy and value function. The flat vector holds the parameters in the order of the first five attributes.

    Trunks and recurrent layer may compute on a GPU, and trunks in bfloat16. The heads are where the flat vector is, in
    float32: log probabilities in bfloat16 would add noise to every gradient.

    Attributes:
        trunks: Networks from observations to features: one that policy and value share, or the policy's and the
            value's.
        recurrence: Recurrent layer between trunks and heads, or None.
        policy: Policy head, whose outputs define the distribution of actions.
        value: Value head.
        distribution: Module from these outputs to a `torch.distributions` object.
        encoding: Encoding of the observations.
        actuation: Conversion of the actions.
        policy_columns: Columns of an observation that the policy's trunk gets; None without `network.critic_keys`.
        place: Device and precision of the trunks.
    """

    def __init__(self, job: Job, encoding: Encoding, actuation: Actuation, seed: int) -> None:
        """Create the network with initial values that depend on `seed`; raise UserError if it does not fit."""
        super().__init__()
        settings = job.network
        self.encoding, self.actuation, self.place = encoding, actuation, (torch.device("cpu"), torch.float32)
        is_separate = not encoding.images if settings.separate == "auto" else settings.separate
        encodings = [encoding] * (1 + is_separate)
        self.policy_columns: np.ndarray | None = None
        if settings.critic_keys:
            seen = _policy_parts(settings, encoding)
            encodings = [encoding.of_parts(seen), encoding]
            self.policy_columns = np.r_[*(part.columns for part in seen)]
            self._columns = torch.from_numpy(self.policy_columns)
        self.trunks, widths = nn.ModuleList(), []
        make = make_user_trunk if ":" in settings.kind else make_trunk
        for index, own in enumerate(encodings):
            with seeded(seed, "value" if index else "policy"):
                self.trunks.append(trunk := make(settings, own.normalized()))
                with torch.no_grad():
                    widths.append(trunk(torch.zeros(2, *own.shape)).shape[1])
        name = settings.distribution
        self.distribution_subject = f"network.distribution is {name!r}" if name else "the distribution of actions"
        with seeded(seed, "distribution"):
            space, std = actuation.policy_space, job.learner.initial_action_std
            distribution = make_user_distribution(settings, space) if name else ActionDistribution(space, std)
            self.recurrence: Recurrence | None = None
            if settings.recurrent != "none":
                self.recurrence = Recurrence(settings.recurrent, widths, settings.recurrent_size)
                widths = [settings.recurrent_size] * len(widths)
            num_outputs: int = distribution.num_outputs  # type: ignore[assignment]
            self.policy, self.value = nn.Linear(widths[0], num_outputs), nn.Linear(widths[-1], 1)
        self.distribution = distribution
        self._initialize(torch.Generator().manual_seed(seed), job.learner.initial_bias_std)
        if job.environment.controller:  # The deterministic residual policy starts at 0, as the controller alone.
            nn.init.zeros_(self.policy.weight)

    def _initialize(self, generator: torch.Generator, bias_std: float) -> None:
        for trunk in self.trunks:
            if isinstance(trunk, Layers):
                initialize(trunk, HIDDEN_GAIN, generator, self.channels_last_weights())
        for module, gain in ((self.recurrence, RECURRENT_GAIN), (self.policy, HEAD_GAIN), (self.value, HEAD_GAIN)):
            if module is not None:
                initialize(module, gain, generator)
        for trunk in self.trunks:
            if bias_std and isinstance(trunk, Layers):
                spread_biases(trunk, bias_std, generator)

    def move_constants(self, device: torch.device) -> None:
        """Move the tensors that are neither parameters nor buffers of a trunk to the device of the heads."""
        if self.policy_columns is not None:
            self._columns = self._columns.to(device)
        if isinstance(self.distribution, ActionDistribution):
            self.distribution.max_log_std = self.distribution.max_log_std.to(device)

    def forward(self, observations: Tensor, memory: Memory | None = None) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Return outputs [N, outputs], values [N], the policy's features [N, width], and the next hidden state.

        Observations [N, *shape] are scaled or normalised. With a hidden state, N is T steps of B simulators; without
        one, a recurrent layer starts from zeros.
        """
        features, state = self.remember([self.extract(k, observations) for k in range(len(self.trunks))], memory)
        return *self.heads(features), features[0], state

    def extract(self, index: int, observations: Tensor) -> Tensor:
        """Return the features [N, width] of one trunk."""
        if index == 0 and self.policy_columns is not None:
            observations = observations[:, self._columns]
        features: Tensor = self.trunks[index](observations.to(*self.place))
        return features

    def remember(self, features: Sequence[Tensor], memory: Memory | None) -> tuple[list[Tensor], Tensor]:
        """Return the inputs of the heads for the features of the trunks, and the next hidden state, if any."""
        state = torch.empty(0)
        if self.recurrence is not None:
            features, state = self.recurrence(features, memory or self.recurrence.new_memory(features[0].shape[0]))
        return [each.to(self.policy.weight) for each in features], state

    def heads(self, features: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Return outputs [N, outputs] and values [N]."""
        return self.policy(features[0]), self.value(features[-1]).squeeze(1)

    def distribution_of(self, outputs: Tensor, masks: Tensor | None) -> Distribution:
        """Return the distribution of N actions. Further batch axes count as independent components."""
        with explain_user_errors(f"{self.distribution_subject}, which raises"):
            made = self.distribution(outputs, masks)
        if not isinstance(made, Distribution) or made.batch_shape[:1] != outputs.shape[:1]:
            found = f"batch shape {list(made.batch_shape)}" if isinstance(made, Distribution) else type(made).__name__
            raise UserError(
                f"{self.distribution_subject}: for outputs of shape {list(outputs.shape)} it returns a {found}; must "
                f"return a torch.distributions.Distribution of batch shape [{len(outputs)}]"
            )
        return Independent(made, len(made.batch_shape) - 1, validate_args=False) if made.batch_shape[1:] else made

    def separate_value_parameters(self) -> set[Tensor]:
        """Return the parameters of the value's trunk, recurrent cell and head; none if the policy shares its trunk."""
        if len(self.trunks) == 1:
            return set()
        modules = [self.trunks[1], self.value, *([self.recurrence.cells[1]] if self.recurrence is not None else [])]
        return {parameter for module in modules for parameter in module.parameters()}

    def channels_last_weights(self) -> list[Tensor]:
        """Return the weights that the flat vector holds with their input channels last; see `Layers`."""
        trunks = (trunk for trunk in self.trunks if isinstance(trunk, Layers))
        return [weight for trunk in trunks for weight in trunk.parameters() if weight.ndim == 4]


def _policy_parts(network: NetworkSettings, encoding: Encoding) -> list[Part]:
    """Return the observation parts that are not in `network.critic_keys`; raise UserError for invalid keys."""
    paths = (part.keys[: depth + 1] for part in encoding.parts for depth in range(len(part.keys)))
    known = sorted({part_name(path) for path in paths if isinstance(path[-1], str)})
    if unknown := [key for key in network.critic_keys if key not in known]:
        allowed = f"must be among the observation's keys, {known}" if known else "the observation is not a Dict"
        raise UserError(f"network.critic_keys has {unknown[0]!r}; {allowed}")
    if network.separate is False:
        raise UserError("network.critic_keys needs separate networks, but network.separate is false")
    seen = [part for part in encoding.parts if not is_within(part.name, network.critic_keys)]
    if not seen:
        raise UserError(f"network.critic_keys is {list(network.critic_keys)}; must leave a key for the policy")
    return seen
