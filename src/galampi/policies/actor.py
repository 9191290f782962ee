"""Builds the network of a stored policy, and chooses actions with it."""

from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi.accelerators.choose import Accelerated
from galampi.errors import UserError
from galampi.learning.policy import TrainablePolicy, make_network
from galampi.learning.torch_switches import uses_default_switches
from galampi.policies.stored_policy import StoredPolicy


@uses_default_switches
class Actor:
    """Chooses actions for B simulators at once, and keeps the hidden state of a recurrent policy for each."""

    def __init__(self, policy: TrainablePolicy, num_envs: int, *, is_greedy: bool) -> None:
        self._policy, self._is_greedy = policy, is_greedy
        self._activations = policy.trunk.new_activations(num_envs)
        recurrence = policy.network.recurrence
        self._memory = recurrence.new_memory(num_envs) if recurrence is not None else None
        self._noise = None if is_greedy else policy.sampler.make_noise(policy.job.rollouts, num_envs)
        if self._noise:
            self._noise.mix_sizes()

    def __call__(
        self, observations: np.ndarray, masks: np.ndarray | None = None, is_first: np.ndarray | None = None
    ) -> np.ndarray:
        """Return actions of the policy [B, *shape] for encoded observations [B, ...].

        `masks` [B, n] are the allowed choices. Where `is_first` [B], the hidden state is reset first.
        """
        policy, sampler = self._policy, self._policy.sampler
        policy.encode(observations, self._activations[0])
        if self._memory is not None and is_first is not None:
            self._memory.keeps_state = torch.from_numpy(~is_first)[None]
        outputs = policy.act(self._activations, self._memory)
        if self._is_greedy:
            return sampler.to_actions(sampler.mode(outputs, masks))
        if self._noise:
            return sampler.to_actions(sampler.noisy_mode(self._noise, outputs, masks))
        sampler.begin(1, len(outputs))
        return sampler.to_actions(sampler.draw(0, outputs, masks))


def make_policy(
    stored: StoredPolicy, observation_space: gym.Space[Any], action_space: gym.Space[Any], action_seed: int
) -> TrainablePolicy:
    """Return a stored policy on the CPU, in float32; raise UserError if it does not fit the spaces."""
    network = make_network(stored.job, observation_space, action_space, stored.job.seed)
    policy = TrainablePolicy(stored.job, network, action_seed=action_seed, backend=Accelerated())
    policy.load(stored.z, stored.constants)
    if stored.is_controller and stored.job.network.distribution:
        sampler, outputs = policy.sampler, np.zeros((1, network.policy.out_features), np.float32)
        if sampler.to_actions(sampler.mode(outputs, None)).any():
            raise UserError(
                f"the best policy is your controller alone, but {stored.job.network.distribution} corrects it even if "
                "the network gives 0; run the controller by itself, or choose the checkpoint 'newest'"
            )
    return policy
