"""Builds the network of a stored policy, also without the inputs of its critic, and chooses actions with it."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi.environments import Simulators
from galampi.environments.backends.atari import life_loss_ends_return
from galampi.environments.spaces.match_policy_spaces import match_parts, stand_in_space
from galampi.environments.spaces.observation_encoding import is_within
from galampi.errors import UserError
from galampi.fast_paths.choose import FastPaths
from galampi.learning.networks.user_network import Constants
from galampi.learning.policy import TrainablePolicy, make_network
from galampi.learning.torch_switches import uses_default_switches
from galampi.policies.play_episodes import Choose
from galampi.policies.stored_policy import StoredPolicy
from galampi.results.job_file import Attribute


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
    policy = TrainablePolicy(stored.job, network, action_seed=action_seed, backend=FastPaths())
    policy.load(stored.z, stored.constants)
    if stored.is_controller and stored.job.network.distribution:
        sampler, outputs = policy.sampler, np.zeros((1, network.policy.out_features), np.float32)
        if sampler.to_actions(sampler.mode(outputs, None)).any():
            raise UserError(
                f"the best policy is your controller alone, but {stored.job.network.distribution} corrects it even if "
                "the network gives 0; run the controller by itself, or choose the checkpoint 'newest'"
            )
    return policy


def without_critic(stored: StoredPolicy, action_space: gym.Space[Any]) -> StoredPolicy:
    """Return the same policy for observations without `network.critic_keys`; it predicts a value of 0."""
    job, keys = stored.job, stored.job.network.critic_keys
    if not keys:
        return stored
    policy = make_policy(replace(stored, constants=None), stand_in_space(stored.parts), action_space, 0)
    network, columns = policy.network, policy.network.policy_columns
    assert columns is not None
    parameters = list(network.parameters())
    values = dict(zip(parameters, np.split(stored.z, np.cumsum([each.numel() for each in parameters])), strict=False))
    cells = [] if network.recurrence is None else [network.recurrence.cells[0]]
    before, after = (
        [values[each] for module in modules for each in module.parameters()]
        for modules in ([network.trunks[0], *cells, network.policy], [network.distribution])
    )
    value_head = np.zeros(network.policy.in_features + 1, np.float32)
    # A setting that is true is refused if it finds nothing to normalise, as when only the critic had such values.
    learner = {
        "normalize_observations": job.learner.normalize_observations and "auto",
        "center_images": any(image.start in columns for image in policy.normalization.images),
    }
    changes = {
        "network": job.network.model_copy(update={"critic_keys": (), "separate": False}),
        "learner": job.learner.model_copy(update=learner),
    }
    parts = json.loads(stored.parts)
    parts["observation"] = {name: form for name, form in parts["observation"].items() if not is_within(name, keys)}
    num_constants = len(Constants(network.trunks[0]).to_bytes())
    return replace(
        stored,
        job=job.model_copy(update=changes),
        z=np.concatenate([*before, value_head, *after, policy.normalization.state_for_columns(columns)]),
        constants=None if stored.constants is None else stored.constants[:num_constants],
        parts=json.dumps(parts),
    )


class Player:
    """Plays each task with its own policy, if it has one. Builds each network once, from the spaces of a batch.

    Attributes:
        description: Settings of the last batch of simulators.
    """

    def __init__(self, stored: StoredPolicy, action_seed: int, task_names: Sequence[str | None] = ()) -> None:
        """`task_names` has the run's name for each task of the simulators, or None for a task that it does not know."""
        self._stored, self._action_seed = stored, action_seed
        self._of_tasks = [stored.for_task(name) for name in task_names or [None]]
        self._policies: dict[StoredPolicy, TrainablePolicy] = {}
        self.description: Mapping[str, Attribute] = {}

    def build(self, simulators: Simulators) -> TrainablePolicy:
        """Return the policy for the task of a batch; raise UserError if it does not fit the simulators."""
        if (own := self._of_tasks[simulators.tasks[0]]) not in self._policies:
            observation_space = match_parts(self._stored.parts, *simulators.spaces())
            self._policies[own] = make_policy(own, observation_space, simulators.spaces()[1], self._action_seed)
        return self._policies[own]

    def choose_for(self, simulators: Simulators, first: int, *, is_greedy: bool) -> Choose:
        """Return a function that acts by the policy."""
        # Old runs do not record the order of Dict keys; all batches then use the order of the first.
        simulators.match_parts(self._stored.parts or str(self.description.get("parts", "")))
        self.description, environment = simulators.description, self._stored.job.environment
        actor = Actor(self.build(simulators), simulators.num_envs, is_greedy=is_greedy)
        # In training a lost life may end the return, which also resets the hidden state.
        resets_on_life_loss = life_loss_ends_return(environment, self._stored.job.rollouts.life_ends_return)

        def choose(observations: np.ndarray, life_lost: np.ndarray, playing: np.ndarray) -> np.ndarray:
            return actor(observations, simulators.masks, life_lost if resets_on_life_loss else None)

        return choose
