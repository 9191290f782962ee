"""The policy's side of a rollout: actions, values, activations and hidden states."""

import math
from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import torch

from galampi.learning.networks.architectures import is_large
from galampi.learning.networks.recurrence import Memory
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.rollout import flatten_steps
from galampi.runtime.memory import require_memory


class Acting:
    """Runs a policy through T steps of B simulators.

    A rollout that is learnt once keeps the activations of all steps for its backward pass, and small networks compute
    all values faster in one call. A reused rollout of large images gets its values while the policy acts, and keeps the
    activations of one step.

    Attributes:
        activations, values, memory: As in `Rollout`; complete after `finish`.
        keeps_state: [T+1, B] bool; whether the hidden state is kept before an observation, or reset to zeros.
    """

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
        self.values = np.zeros((num_steps + 1, num_envs), np.float32)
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
            policy.trunk.forward(last)
            memory = self.memory and replace(self.memory)
            self.values.ravel()[:] = policy.forward(self._rows, memory, reuse_activations=not has_changed)[1]
        else:
            memory = self._current and Memory(self._current.state, torch.from_numpy(self.keeps_state[-1:]))
            self.values[-1] = policy.forward(last, memory)[1]
