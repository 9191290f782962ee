"""The policy's side of a rollout, with the flat vector on the host or on a device."""

import math
from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from galampi.learning.actions.distributions import ActionDistribution
from galampi.learning.arrays import Values, beside, to_host
from galampi.learning.cuda_graphs import Captured
from galampi.learning.networks.architectures import is_large
from galampi.learning.networks.recurrence import Memory
from galampi.learning.normalization.observation_moments import Statistics
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.rollout import flatten_steps
from galampi.runtime.memory import require_memory


class Acting:
    """The policy's side of a rollout: actions, values, activations and hidden states for T steps of B simulators.

    A rollout that is learnt once keeps the activations of all steps for its backward pass, and small networks compute
    all values faster in one call. A reused rollout of large images gets its values while the policy acts, and keeps the
    activations of one step.

    Attributes:
        activations, values, memory, uploaded: As in `Rollout`; complete after `finish`.
        keeps_state: [T+1, B] bool; whether the hidden state is kept before an observation, or reset to zeros.
    """

    uploaded: Tensor | None = None

    def __init__(self, policy: TrainablePolicy, num_envs: int, num_ranks_on_node: int) -> None:
        """Raise UserError if the longest rollouts of a node need more memory than is free."""
        plan, encoding = policy.job.rollouts, policy.network.encoding
        self._policy, self._is_reused, max_steps = policy, plan.is_reused, plan.max_length
        self._keeps_activations = not (plan.is_reused and any(map(is_large, encoding.images)))
        # The backward pass takes the same memory for its gradients, and reuse copies the observations.
        num_rows = num_envs * max(max_steps + 1 if self._keeps_activations else 1, max_steps / plan.num_minibatches)
        observation_bytes = (max_steps + 1) * num_envs * math.prod(encoding.shape) * encoding.dtype.itemsize
        require_memory(
            num_ranks_on_node * 2 * (math.ceil(num_rows) * policy.trunk.row_bytes + observation_bytes),
            f"learner.rollout_length is {max_steps} and environment.num_envs is {num_envs}",
        )
        self.keeps_state = np.ones((1, num_envs), np.bool_)
        recurrence = policy.network.recurrence
        self._current = recurrence.new_memory(num_envs) if recurrence is not None else None
        self.memory: Memory | None = None
        self._noise = policy.sampler.make_noise(plan, num_envs)

    def resize(self, num_steps: int) -> None:
        """Allocate the arrays for T steps."""
        num_kept, num_envs = num_steps + 1 if self._keeps_activations else 1, self.keeps_state.shape[1]
        activations = self._policy.trunk.new_activations(num_kept, num_envs)
        self.activations = [] if self._is_reused else activations
        # Views of the activations, per step and flattened. Creating them takes as long as a small layer, so keep them.
        self._steps = list(zip(*activations, strict=True)) * ((num_steps + 1) // num_kept)
        self._rows = [*map(flatten_steps, activations)]
        self.values: Values = np.zeros((num_steps + 1, num_envs), np.float32)
        self.keeps_state = self.keeps_state[-1:].repeat(num_steps + 1, axis=0)

    def begin(self) -> None:
        """Begin a rollout where the last one ended."""
        self._policy.normalization.refresh()
        self.keeps_state[0] = self.keeps_state[-1]
        self.memory = self._current and Memory(self._current.state, torch.from_numpy(self.keeps_state))
        self._policy.sampler.begin(*self.values[1:].shape)

    def draw(self, t: int, observations: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
        """Return the samples of the policy's distribution for the observations [B, ...] of step t."""
        policy = self._policy
        if self._current is not None:
            self._current.keeps_state = torch.from_numpy(self.keeps_state[t : t + 1])
        policy.encode(observations, self._steps[t][0])
        if self._keeps_activations:
            outputs = policy.act(self._steps[t], self._current)
        else:
            outputs, self.values[t] = policy.forward(self._steps[t], self._current)
        if self._noise:
            return policy.sampler.noisy_mode(self._noise, outputs, masks)
        return policy.sampler.draw(t, outputs, masks)

    def values_of(self, observations: Mapping[int, np.ndarray]) -> np.ndarray:
        """Return the values [N] of the next observations of some simulators, and leave their hidden states alone."""
        policy, simulators = self._policy, list(observations)
        activations = policy.trunk.new_activations(len(simulators))
        policy.encode(np.stack([*observations.values()]), activations[0])
        memory = self._current and Memory(self._current.state[simulators], torch.ones(1, len(simulators)).bool())
        return policy.forward(activations, memory)[1]

    def finish(self, observations: np.ndarray, *, has_changed: bool) -> None:
        """Compute the remaining values, given the observations after the last step and whether the policy changed."""
        policy, last = self._policy, self._steps[-1]
        policy.encode(observations, last[0])
        if self._keeps_activations:
            if not has_changed:
                policy.trunk.forward(last)
            memory = self.memory and replace(self.memory)
            self.values.ravel()[:] = policy.forward(self._rows, memory, reuse_activations=not has_changed)[1]
        else:
            memory = self._current and Memory(self._current.state, torch.from_numpy(self.keeps_state[-1:]))
            self.values[-1] = policy.forward(last, memory)[1]

    def log_probs(self, actions: np.ndarray) -> Values:
        """Return log pi(a) [T, B] of the rollout's actions, each under the distribution that it was drawn from."""
        return self._policy.sampler.log_probs(actions)


class DeviceActing(Acting):
    """Acting by CUDA graphs. In an env step the observations go up as they are, and only the actions come back.

    The host draws the noise of the actions, as it does for a learner of its own. So a run needs no random state of
    the device, and its checkpoints are the same everywhere.
    """

    def resize(self, num_steps: int) -> None:
        """Allocate the tensors for T steps, which need graphs of their own."""
        policy, num_envs = self._policy, self.keeps_state.shape[1]
        device, encoding, shape = policy.vector.device, policy.network.encoding, (num_steps + 1, num_envs)
        dtype = torch.from_numpy(np.zeros(0, encoding.dtype)).dtype
        self.uploaded = self._uploaded = torch.zeros(*shape, *encoding.shape, dtype=dtype, device=device)
        self.values, self._log_probs = torch.zeros(2, *shape, device=device)
        self._statistics = torch.ones(2, math.prod(encoding.shape), device=device)
        self._inputs = policy.trunk.new_input(*shape) if self._keeps_activations else None
        self.activations = [] if self._is_reused or self._inputs is None else [self._inputs]
        self.keeps_state = self.keeps_state[-1:].repeat(num_steps + 1, axis=0)
        written = [self.uploaded, self.values, self._log_probs]
        self._run_act, self._run_finish = (Captured(each, device, written) for each in (self._act, self._finish))

    def begin(self) -> None:
        """Begin a rollout where the last one ended."""
        super().begin()
        policy = self._policy
        if (statistics := policy.normalization.statistics) is not None:
            torch.stack(statistics, out=self._statistics)
        distribution = policy.network.distribution
        assert isinstance(distribution, ActionDistribution)
        self._sample, self._draws = distribution.sample_with, distribution.draw_noise(policy.generator, *self._shape)

    def draw(self, t: int, observations: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
        """Return the samples of the policy's distribution for the observations [B, ...] of step t."""
        samples, state = self._run_act(t, observations, masks, self._draws[t], self._memory_at(t))
        if self._current is not None:
            self._current.state = state
        return to_host(samples)

    def values_of(self, observations: Mapping[int, np.ndarray]) -> np.ndarray:
        """Return the values [N] of the next observations of some simulators, and leave their hidden states alone."""
        simulators, rows = list(observations), beside(self.values, np.stack([*observations.values()]))
        memory = self._current and Memory(self._current.state[simulators], torch.ones(1, len(simulators)).bool())
        return to_host(self._forward(rows, memory)[1])

    def finish(self, observations: np.ndarray, *, has_changed: bool) -> None:
        """Compute the remaining values, given the observations after the last step."""
        self._run_finish(observations, self.memory if self._keeps_activations else self._memory_at(-1))

    def log_probs(self, actions: np.ndarray) -> Values:
        """Return log pi(a) [T, B] of the rollout's actions."""
        return self._log_probs[:-1]

    @property
    def _shape(self) -> tuple[int, int]:
        return len(self.values) - 1, self.values.shape[1]

    def _memory_at(self, t: int) -> Memory | None:
        return self._current and Memory(self._current.state, torch.from_numpy(self.keeps_state[t][None]))

    @torch.no_grad()
    def _act(
        self, t: Tensor, observations: Tensor, masks: Tensor | None, noise: Tensor, memory: Memory | None
    ) -> tuple[Tensor, Tensor | None]:
        outputs, values, state = self._forward(observations, memory)
        samples = self._sample(noise, outputs, masks)
        self._uploaded.index_copy_(0, t[None], observations[None])
        self.values.index_copy_(0, t[None], values[None])
        if self._is_reused:
            log_probs = self._policy.network.distribution_of(outputs, masks).log_prob(samples)
            self._log_probs.index_copy_(0, t[None], log_probs[None])
        return samples, None if memory is None else state

    def _finish(self, observations: Tensor, memory: Memory | None) -> None:
        self._uploaded[-1] = observations
        if self._inputs is None:
            self.values[-1] = self._forward(observations, memory)[1]
        else:
            rows, inputs = flatten_steps(self._uploaded), flatten_steps(self._inputs)
            self.values.view(-1)[:] = self._forward(rows, memory, inputs)[1]

    @torch.no_grad()
    def _forward(self, rows: Tensor, memory: Memory | None, inputs: Values = None) -> tuple[Tensor, Tensor, Tensor]:
        """Return outputs, values and the next hidden state; write the network's input to `inputs`, if given."""
        policy, trunk = self._policy, self._policy.trunk
        inputs = trunk.new_input(len(rows)) if inputs is None else inputs
        trunk.encode(rows, inputs, policy.normalization.statistics and Statistics(*self._statistics))
        features, state = policy.network.remember(trunk.trace([inputs]), memory)
        policy.attachments.restore()  # A graph would keep using the memory that a user's network has moved to.
        return *policy.network.heads(features), state
