"""Builds the network of a stored policy, and chooses actions with it."""

from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi.learning import Learner
from galampi.learning.actions import masked
from galampi.learning.torch_switches import uses_default_switches
from galampi.policies.stored_policy import StoredPolicy


@uses_default_switches
class Actor:
    """Chooses actions for B simulators at once, and keeps the hidden state of a recurrent policy for each."""

    def __init__(self, learner: Learner, num_envs: int, *, is_greedy: bool) -> None:
        self._learner = learner
        self._is_greedy = is_greedy
        policy = learner.policy
        self._activations = policy.trunk.new_activations(num_envs)
        self._memory = policy.recurrence.new_memory(num_envs) if policy.recurrence is not None else None

    def __call__(
        self, observations: np.ndarray, masks: np.ndarray | None = None, is_first: np.ndarray | None = None
    ) -> np.ndarray:
        """Return actions of the policy [B, *shape] for encoded observations [B, ...].

        `masks` [B, n] are the allowed choices. Where `is_first` [B], the hidden state is reset first.
        """
        policy = self._learner.policy
        policy.encode(observations, self._activations[0])
        if self._memory is not None and is_first is not None:
            self._memory.keeps_state = torch.from_numpy(~is_first)[None]
        outputs = masked(policy.network.act(self._activations, self._memory), masks)
        if self._is_greedy:
            return policy.actions.mode(outputs)
        return policy.actions.sample(outputs, policy.log_std, policy.noise(outputs.shape[:1]))


def make_learner(
    stored: StoredPolicy, observation_space: gym.Space[Any], action_space: gym.Space[Any], action_seed: int
) -> Learner:
    """Return a learner on the CPU, in float32, with the parameters of a stored policy.

    Raise UserError if the policy does not fit the spaces.
    """
    learner = Learner(
        stored.job,
        observation_space,
        action_space,
        total_simulators=1,
        seed=stored.job.seed,
        action_seed=action_seed,
        device="cpu",
        precision="float32",
    )
    state = {"z": stored.z} | ({"constants": stored.constants} if stored.constants is not None else {})
    learner.load_state(state)
    return learner
