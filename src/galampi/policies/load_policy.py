"""A stored policy as a function from observations to actions: for evaluations, notebooks and robots. Needs no MPI."""

import logging
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Literal

import gymnasium as gym
import numpy as np
import torch
from gymnasium.vector import VectorEnv
from gymnasium.vector.utils import batch_space, iterate

from galampi.environments.action_encoding import Actuation
from galampi.environments.checks import read_mask
from galampi.environments.make_env import is_batched, make_environment, make_vector_environment
from galampi.environments.observation_encoding import Encoding, UnfitError
from galampi.environments.simulator import remove_action_mask
from galampi.errors import UserError
from galampi.job import import_recorded_modules
from galampi.learning import Learner
from galampi.learning.actions import masked
from galampi.learning.torch_switches import uses_default_switches
from galampi.policies.stored_policy import StoredPolicy, find_policy

log = logging.getLogger(__name__)


@uses_default_switches
class Actor:
    """Chooses actions for B simulators at once, with the network of a learner and a memory for each simulator."""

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

        `masks` [B, n] are the allowed choices. Where `is_first` [B], the memory is reset before this observation.
        """
        policy = self._learner.policy
        policy.encode(observations, self._activations[0])
        if self._memory is not None and is_first is not None:
            self._memory.keeps = torch.from_numpy(~is_first)[None]
        outputs = masked(policy.network.act(self._activations, self._memory), masks)
        if self._is_greedy:
            return policy.actions.mode(outputs)
        return policy.actions.sample(outputs, policy.free_parameters, policy.noise(outputs.shape[:1]))


def make_learner(
    stored: StoredPolicy, observation_space: gym.Space[Any], action_space: gym.Space[Any], action_seed: int
) -> Learner:
    """Return a learner on the processor, in float32, with the parameters of a stored policy.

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
    own = {"z": stored.z} | ({"constants": stored.constants} if stored.constants is not None else {})
    learner.load_state(own)
    return learner


class Policy:
    """A trained policy: `action = policy(observation)`.

    Observations and actions are those of the environment; several observations at once give several actions. A policy
    with a memory needs `reset()` at the start of each episode.

    Attributes:
        observation_space: Observation space of one environment.
        action_space: Action space of one environment.
    """

    def __init__(self, stored: StoredPolicy, env: gym.Env[Any, Any], *, greedy: bool, seed: int) -> None:
        self.observation_space, self.action_space = env.observation_space, env.action_space
        self._mask_key = stored.job.environment.action_mask
        seen = env.observation_space
        if self._mask_key:
            seen = remove_action_mask(seen, stored.job.environment)
        self._encoding = Encoding(seen)
        self._actuation = Actuation(env.action_space, is_scaled=stored.job.environment.scale_actions)
        self._learner = make_learner(stored, seen, env.action_space, seed)
        self._greedy = greedy
        self._actor: Actor | None = None
        self._is_first = np.zeros(0, np.bool_)

    def reset(self, ended: Sequence[bool] | np.ndarray | None = None) -> None:
        """Reset the memory of all environments, or only where `ended` [B] is true."""
        if ended is None:
            self._actor = None
        else:
            self._is_first = self._is_first | np.asarray(ended, np.bool_)

    def __call__(self, observation: Any, action_mask: Any = None) -> Any:
        """Return an action for an observation, or B actions for B observations.

        Args:
            observation: Observation of one environment, or of a vector of environments.
            action_mask: Allowed actions, as in `info["action_mask"]`; a mask among the observations is found there.

        Raises:
            UserError: An observation or mask does not fit its space.
        """
        several = _find_several(self.observation_space, observation)
        observations = [observation] if several is None else several
        if self._mask_key:
            action_masks = [each[self._mask_key] for each in observations]
        elif action_mask is None:
            action_masks = []
        else:
            action_masks = [action_mask] if several is None else list(action_mask)
        if self._actor is None or len(observations) != len(self._is_first):
            self._actor = Actor(self._learner, len(observations), is_greedy=self._greedy)
            self._is_first = np.zeros(len(observations), np.bool_)
        try:
            masks = [read_mask(mask, self._actuation.num_choices) for mask in action_masks]
            encoded = self._encoding.batch(observations)
        except UnfitError as error:
            raise UserError(f"load_policy: the observation or mask does not fit the policy: {error}") from None
        actions = self._actuation(self._actor(encoded, np.stack(masks) if masks else None, self._is_first))
        self._is_first = np.zeros(len(observations), np.bool_)
        return actions[0] if several is None else actions


def load_policy(
    run: Path | str,
    *,
    greedy: bool = True,
    rank: int | None = None,
    checkpoint: int | Literal["best"] | None = None,
    env: gym.Env[Any, Any] | VectorEnv[Any, Any, Any] | None = None,
    seed: int = 0,
) -> Policy:
    """Load the policy of a run.

    Args:
        run: Folder of the run.
        greedy: Whether to take the most probable action instead of drawing one.
        rank: Rank whose policy is loaded; None for the weighted mean of all ranks.
        checkpoint: Update whose stored checkpoint is loaded; "best" for the best mean return; None for the newest.
        env: Environment with the spaces of the policy, for example a robot; None creates the job's to read them.
        seed: Seed of drawn actions.

    Raises:
        UserError: There is no such policy, or it does not fit the environment.
    """
    stored = find_policy(Path(run), rank=rank, update=checkpoint)
    import_recorded_modules(stored.job, stored.modules, log.info)
    with ExitStack() as stack:
        if env is None:
            environment = stored.job.environment
            env = make_vector_environment(environment) if is_batched(environment) else make_environment(environment)
            stack.callback(env.close)
        if isinstance(env, VectorEnv):
            spaces = env.single_observation_space, env.single_action_space
            env = gym.Env()
            env.observation_space, env.action_space = spaces
        return Policy(stored, env, greedy=greedy, seed=seed)


def _find_several(space: gym.Space[Any], observation: Any) -> Any:
    """Return the observations of several environments one by one; None if there is only one observation."""
    if isinstance(space, gym.spaces.Dict | gym.spaces.Tuple) and isinstance(observation, list):
        return observation
    part, value = space, observation
    while isinstance(part, gym.spaces.Dict | gym.spaces.Tuple):
        key: Any = next(iter(part.spaces)) if isinstance(part, gym.spaces.Dict) else 0
        part, value = part.spaces[key], value[key]
    if np.ndim(value) <= len(part.shape or ()):
        return None
    return observation if part is space else list(iterate(batch_space(space, len(value)), observation))
