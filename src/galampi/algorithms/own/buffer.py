"""The transitions of a user's learner, as tensors."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from galampi.learning.normalization.return_moments import compressed
from galampi.learning.off_policy.buffer import TransitionBuffer
from galampi.learning.off_policy.transitions import ActionRange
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
