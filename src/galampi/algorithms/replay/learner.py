"""The replay learner of one rank: an off-policy actor-critic. `compute_gradient` is the whole update."""

import copy
import math
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import layer_norm, silu

from galampi.algorithms.replay.buffer import ReplayBuffer, Sample, Scaling
from galampi.algorithms.replay.settings import ReplaySettings
from galampi.job import Job
from galampi.learning.learner import Context, Losses, Networks
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.off_policy.buffer import ActionRange
from galampi.learning.off_policy.learner import BufferLearner
from galampi.learning.optimizers.soap import Soap
from galampi.learning.policy import make_network
from galampi.learning.torch_switches import uses_default_switches
from galampi.learning.vectors import norm


@uses_default_switches
class ReplayLearner(BufferLearner[Sample]):
    """Actor-critic with a replay buffer, a variant of TD3 (Fujimoto et al. 2018, arXiv 1802.09477).

    The policy is the same network as PPO's, so both store and play alike. Its noise follows a schedule.

    Ranks that gossip must have the transitions of all. SOAP gives every direction a step of the same length, also
    those that a rank's own transitions say little about, and an average of such steps is mostly noise. Each rank draws
    a whole minibatch, so its steps are as long as those of one learner.
    """

    _measures_rollouts = False

    def __init__(self, job: Job, context: Context) -> None:
        self._settings = settings = ReplaySettings.of(job)
        network = make_network(job, *context.spaces, context.seed)
        network.policy.weight.data.zero_()  # The first actions then do not depend on the units of the observations.
        action_range = ActionRange(network.actuation)
        self._low, self._high = torch.from_numpy(action_range.low), torch.from_numpy(action_range.high)
        num_observed, num_actions = math.prod(network.encoding.shape), len(self._low)
        state_size = num_observed + (1 + len(settings.trace_rates)) * (num_actions + 1)  # With the traces.
        shape = state_size + num_actions, settings.critic_width, 1 + num_observed + 1
        self._critics = Critics(settings.num_critics, *shape, torch.Generator().manual_seed(context.seed + 1))
        self._targets = copy.deepcopy(self._critics).requires_grad_(False)
        optimizer = Soap(settings, [*self._critics.matrices_and_vectors(), *network.named_parameters()])
        named = [*self._critics.named_parameters("critics"), *network.named_parameters()]
        make_buffer = partial(ReplayBuffer, settings, num_observed, action_range)
        networks = Networks(network, self._critics, optimizer, named)
        super().__init__(job, context, networks, num_statistics=3 * (state_size + 1), make_buffer=make_buffer)
        self._critic_values = torch.from_numpy(self.policy.vector.values("learner"))
        self._target_values = self._critic_values.clone()
        torch.nn.utils.vector_to_parameters(self._target_values, self._targets.parameters())
        self.policy.vector.local.keep(self._target_values.numpy())
        self._trained = [parameter for _, parameter in named]
        self._log_std: Tensor = network.distribution.log_std.data  # type: ignore[assignment]
        self._scaling = Scaling(self.policy)
        self._origin: ActorCritic | None = None  # The policy of --from.

    def compute_gradient(self, batch: Sample, fraction_done: float = 0.0) -> Losses:
        """Write the gradient of the critics' loss and the policy's loss into `gradient`.

        With the critics Q_i, their slowly moving copies Q'_i, the policy's mean mu, and noise e:

            target = r + discount min_i Q'_i(s', mu(s') + e)
            critic loss = mean_i (Q_i(s, a) - target)^2
            policy loss = -mean_i Q'_i(s, mu(s) + e)
        """
        rows, network, settings = self._scaling(batch), self.policy.network, self._settings
        if self._scaling.count[0] < settings.num_measuring_steps:
            self._of_parameters[:] = 0
            return Losses()

        with torch.no_grad():
            last_actions = self._add_noise(network.policy(network.extract(0, rows.last_observations)))
            targets = rows.rewards + rows.discounts * self._targets(rows.last_states, last_actions)[..., 0].amin(0)
        outputs = self._critics(rows.states, rows.actions)
        critic_loss = (outputs[..., 0] - targets).square().mean()
        errors = (1 + (outputs[..., 1:] - rows.effects).square()).sqrt()  # Linear for large errors.
        prediction_loss = errors[..., :-1].mean() + 0.3 * errors[..., -1].mean()

        means, values, _, _ = network(rows.observations)
        returns = self._targets(rows.states, self._add_noise(means))[..., 0].mean(0)
        policy_loss = -returns.mean()
        penalties = settings.bounds_coefficient * (means - means.detach().clamp(self._low, self._high)).square().mean()
        penalties += self._penalize_change(means, rows.observations, fraction_done)
        # The learner does not use the value head, but exports have it, and PPO can start from it.
        value_loss = (values - returns.detach()).square().mean()

        loss = critic_loss + settings.prediction_coefficient * prediction_loss + policy_loss + penalties + value_loss
        gradients = torch.autograd.grad(loss, self._trained, materialize_grads=True)
        torch.cat([each.ravel() for each in gradients], out=torch.from_numpy(self._of_parameters))
        self._num_learnt += 1
        return Losses(policy_loss=policy_loss.item(), value_loss=critic_loss.item())

    def follow_schedules(self, fraction_done: float) -> None:
        """Set the noise of the actions."""
        std = self._settings.scheduled_action_std(self.experience.fraction_learnt(fraction_done))
        self._log_std.fill_(math.log(std))

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`, or from the policy of any learner."""
        super().load_state(state)
        if "origin" in state or "critics" not in state:
            self._origin = copy.deepcopy(self.policy.network).requires_grad_(False)
            self._origin_values = np.array(state.get("origin", self.policy.vector.values("policy")), np.float32)
            torch.nn.utils.vector_to_parameters(torch.from_numpy(self._origin_values), self._origin.parameters())

    def _step_moments(self, scale: float) -> None:
        self._scaling.step(scale)

    def _step_parameters(self, learning_rate: float, scale: float, gradient_norm: float) -> float:
        """Take a step of SOAP with weight decay, and move the targets."""
        before = self.parameters.copy()
        self._optimizer.step(learning_rate, scale)
        self.parameters *= np.float32(1 - learning_rate * scale * self._settings.weight_decay)
        self._target_values.lerp_(self._critic_values, self._settings.target_rate)
        return float(norm(self.parameters - before))

    def _add_noise(self, means: Tensor) -> Tensor:
        noise = torch.randn(means.shape, generator=self.policy.generator)
        return torch.addcmul(means, self._log_std.exp(), noise).clamp(self._low, self._high)

    def _penalize_change(self, means: Tensor, observations: Tensor, fraction_done: float) -> Tensor:
        """Return a penalty on the distance from the run's first actions: 0, or those of the policy of --from.

        Critics with few transitions are mostly wrong, and SOAP follows a wrong gradient as fast as a right one. A
        trained policy has much to lose, so only more transitions set it free, and not the end of the run.
        """
        coefficient = self._settings.small_actions_coefficient
        scarcity = self._settings.few_transitions / self.experience.num_transitions
        decay = (1 - self.experience.fraction_learnt(fraction_done)) ** 2
        if self._origin is None:
            return coefficient * (1 + scarcity) * decay * means.square().mean()
        first_means: Tensor = self._origin.policy(self._origin.extract(0, observations))
        return coefficient * (scarcity + decay) * (means - first_means).square().mean()

    def _arrays(self) -> dict[str, np.ndarray]:
        return {
            **super()._arrays(),
            "critics": self._critic_values.numpy(),
            "target_critics": self._target_values.numpy(),
            "critic_moments": self.policy.vector.values("learner_statistics"),
            "num_measured": self._scaling.count,
            **({} if self._origin is None else {"origin": self._origin_values}),
        }


class Critics(nn.Module):
    """MLPs of the same shape, computed together.

    Hidden layers are normalised, which bounds the values of unseen actions (Ball et al. 2023, arXiv 2302.02948).
    """

    def __init__(
        self, num_critics: int, num_inputs: int, width: int, num_outputs: int, generator: torch.Generator
    ) -> None:
        """Draw hidden layers as `torch.nn.Linear` does. All outputs start at 0."""
        super().__init__()
        self.weights, self.biases = nn.ParameterList(), nn.ParameterList()
        for layer, (size, next_size) in enumerate(pairwise((num_inputs, width, width, num_outputs))):
            bound = 1 / math.sqrt(size) if layer < 2 else 0.0
            for parameters, num_rows in ((self.weights, size), (self.biases, 1)):
                values = torch.empty(num_critics, num_rows, next_size).uniform_(-bound, bound, generator=generator)
                parameters.append(nn.Parameter(values))
        self._layers = list(zip(self.weights, self.biases, strict=True))

    def forward(self, states: Tensor, actions: Tensor) -> Tensor:
        """Return outputs [critics, N, num_outputs] for states [N, S] and actions [N, A]."""
        x = torch.cat([states, actions], 1).expand(len(self._layers[0][1]), -1, -1)
        for weight, bias in self._layers[:-1]:
            x = silu(layer_norm(torch.baddbmm(bias, x, weight), bias.shape[-1:]))
        weight, bias = self._layers[-1]
        return torch.baddbmm(bias, x, weight)

    def matrices_and_vectors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the parameters in their order, with the matrix of each critic apart, as SOAP needs them."""
        for name, parameter in self.named_parameters("critics"):
            for k, part in enumerate(parameter.squeeze(1).unbind()):
                yield f"{name}.{k}", part
