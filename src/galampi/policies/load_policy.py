"""A stored policy as a function from observations to actions: for evaluations, notebooks and robots. Needs no MPI."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import gymnasium as gym
import numpy as np
import torch
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space, iterate

from galampi.environments.action_encoding import Actuation
from galampi.environments.observation_encoding import Encoding, UnfitError, leaves
from galampi.environments.part_names import drop_parts, match_parts
from galampi.environments.simulator import spaces_of_policy
from galampi.errors import UserError
from galampi.job import import_recorded_modules
from galampi.learning import Learner
from galampi.learning.actions import masked
from galampi.learning.torch_switches import uses_default_switches
from galampi.policies.stored_policy import StoredPolicy, find_policy
from galampi.policies.trained_spaces import gives_masks, make_any_environment, recover_parts, single_spaces
from galampi.policies.without_critic import without_critic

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
            self._memory.keeps_state = torch.from_numpy(~is_first)[None]
        outputs = masked(policy.network.act(self._activations, self._memory), masks)
        if self._is_greedy:
            return policy.actions.mode(outputs)
        return policy.actions.sample(outputs, policy.log_std, policy.noise(outputs.shape[:1]))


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

    def __init__(
        self, stored: StoredPolicy, env: Any, *, greedy: bool, seed: int, autoreset_mode: AutoresetMode | None = None
    ) -> None:
        environment = stored.job.environment
        self.observation_space, self.action_space = single_spaces(env)
        self._given_space = drop_parts(self.observation_space, stored.job.network.critic_keys)
        stored = without_critic(stored, self.action_space)
        seen = match_parts(stored.parts, *spaces_of_policy(environment, self._given_space, self.action_space))
        self._encoding = Encoding(seen)
        self._actuation = Actuation(self.action_space, is_scaled=environment.scale_actions)
        self._learner = make_learner(stored, seen, self.action_space, seed)
        self._greedy, self._mask_key = greedy, environment.action_mask
        self._is_masked = bool(stored.is_masked or self._mask_key) and bool(self._actuation.num_choices)
        if autoreset_mode is None and isinstance(env, VectorEnv):
            autoreset_mode = _read_autoreset_mode(env.metadata.get("autoreset_mode", AutoresetMode.NEXT_STEP))
        self._autoreset_mode = autoreset_mode
        self._actor: Actor | None = None
        self._is_batch = self._has_warned_of_masks = False
        self._is_first = np.zeros((2, 0), np.bool_)  # Whether the next observation, and the one after it, begin anew.

    def reset(self, ended: Sequence[bool] | np.ndarray | None = None) -> None:
        """Reset the memory of all environments, or of those whose episode has ended.

        Args:
            ended: [B], `terminated | truncated` of the last step of a vector environment. With NEXT_STEP autoreset the
                next observation is the last of its episode, and the memory begins with the one after it.

        Raises:
            UserError: `ended` does not have a value for each observation of the last call.
        """
        if ended is None or self._actor is None:
            self._actor = None
            return
        flags, num_envs = np.asarray(ended, np.bool_), self._is_first.shape[1]
        if flags.shape not in ((), (1,), (num_envs,)):
            raise UserError(f"policy.reset: ended has shape {flags.shape}; must have one value for each of {num_envs}")
        if self._autoreset_mode is None and self._is_batch and self._learner.policy.recurrence is not None:
            self._autoreset_mode = AutoresetMode.NEXT_STEP
            log.warning(
                "policy.reset(ended) assumes gymnasium's default autoreset, NextStep; give load_policy the vector "
                "environment as env, or autoreset_mode='SameStep' if the next observation begins the new episode"
            )
        self._is_first[: 2 if self._autoreset_mode is AutoresetMode.NEXT_STEP else 1] |= flags

    def __call__(self, observation: Any, action_mask: Any = None) -> Any:
        """Return an action for an observation, or B actions for B observations.

        Actions of a Dict or Tuple come as a vector environment takes them, or as a list for a list of observations.

        Args:
            observation: Observation of one environment, or of a vector of environments.
            action_mask: Allowed actions, as in `info["action_mask"]`; a mask among the observations is found there.

        Raises:
            UserError: An observation or mask does not fit its space.
        """
        several = _find_several(self._given_space, observation)
        observations = [observation] if several is None else several
        num_envs = len(observations)
        try:
            encoded = self._encoding.batch(observations)
            given = [action_mask] if several is None else _split_masks(action_mask, num_envs)
            masks = self._read_masks(observations, given)
        except UnfitError as error:
            raise UserError(f"load_policy: the observation or mask does not fit the policy: {error}") from None
        if self._actor is None or num_envs != self._is_first.shape[1]:
            self._actor = Actor(self._learner, num_envs, is_greedy=self._greedy)
            self._is_first = np.zeros((2, num_envs), np.bool_)
        actions = self._actor(encoded, masks, self._is_first[0])
        self._is_first = np.stack([self._is_first[1], np.zeros(num_envs, np.bool_)])
        self._is_batch = several is not None
        if several is None:
            return self._actuation.each(actions)[0]
        return self._actuation.each(actions) if isinstance(observation, list) else self._actuation(actions)

    def _read_masks(self, observations: Sequence[Any], given: Sequence[Any]) -> np.ndarray | None:
        """Return masks [B, n] from the observations, or the given ones; warn once if training had some and now none."""
        if self._mask_key or (self._is_masked and all(mask is None for mask in given)):
            key = self._mask_key or "action_mask"
            pairs = zip(observations, given, strict=True)
            given = [each.get(key, mask) if isinstance(each, Mapping) else mask for each, mask in pairs]
        if any(mask is not None for mask in given):
            allowed = np.ones(self._actuation.num_choices, np.bool_)
            return np.stack([allowed if mask is None else self._actuation.read_mask(mask) for mask in given])
        if self._mask_key:
            raise UnfitError(f"has no {self._mask_key!r}")
        if self._is_masked and not self._has_warned_of_masks:
            self._has_warned_of_masks = True
            log.warning(
                "this policy was trained with action masks, and may take forbidden actions without one; call "
                "policy(observation, info['action_mask']) or policy(observation, env.action_masks())"
            )
        return None


def load_policy(
    run: Path | str,
    *,
    greedy: bool = True,
    rank: int | None = None,
    checkpoint: int | Literal["best"] | None = None,
    env: gym.Env[Any, Any] | VectorEnv[Any, Any, Any] | None = None,
    seed: int = 0,
    autoreset_mode: AutoresetMode | str | None = None,
) -> Policy:
    """Load the policy of a run.

    Args:
        run: Folder of the run.
        greedy: Whether to take the most probable action instead of drawing one.
        rank: Rank whose policy is loaded; None for the weighted mean of all ranks.
        checkpoint: Update whose stored checkpoint is loaded; "best" for the best mean return; None for the newest.
        env: Environment with the spaces of the policy, for example a robot; None creates the job's to read them.
        seed: Seed of drawn actions.
        autoreset_mode: Mode of the vector environment, for `reset(ended)`: "NextStep", "SameStep" or "Disabled"; None
            for that of `env`, or gymnasium's default.

    Raises:
        UserError: There is no such policy, or it does not fit the environment.
    """
    stored = find_policy(Path(run), rank=rank, update=checkpoint)
    import_recorded_modules(stored.job, stored.modules, log.info)
    mode = None if autoreset_mode is None else _read_autoreset_mode(autoreset_mode)
    if env is None:
        with closing(make_any_environment(stored.job.environment)) as own:
            if stored.is_masked is None:
                stored = replace(stored, is_masked=gives_masks(own))
            return Policy(stored, own, greedy=greedy, seed=seed, autoreset_mode=mode)
    if not stored.parts and len(list(leaves(single_spaces(env)[0]))) > 1:
        stored = replace(stored, parts=recover_parts(stored.job))
    return Policy(stored, env, greedy=greedy, seed=seed, autoreset_mode=mode)


def _read_autoreset_mode(mode: Any) -> AutoresetMode:
    try:
        return AutoresetMode(mode)
    except ValueError:
        allowed = ", ".join(repr(each.value) for each in AutoresetMode)
        raise UserError(f"load_policy: autoreset_mode is {mode!r}; must be one of {allowed}") from None


def _find_several(space: gym.Space[Any], observation: Any) -> Any:
    """Return the observations of several environments one by one; None if there is only one observation."""
    if isinstance(space, gym.spaces.Dict | gym.spaces.Tuple) and isinstance(observation, list):
        return observation
    (keys, part), value = next(leaves(space)), observation
    try:
        for key in keys:
            value = value[key]
        if np.ndim(value) <= len(part.shape or ()):
            return None
        return observation if part is space else list(iterate(batch_space(space, len(value)), observation))
    except (LookupError, TypeError, ValueError):
        return None  # The encoding says what is wrong.


def _split_masks(masks: Any, num_envs: int) -> list[Any]:
    """Return the mask of each of B environments; a dict holds B values under each key, as gymnasium's infos do."""
    if masks is None:
        return [None] * num_envs
    if isinstance(masks, Mapping):
        presence_keys = {f"_{key}" for key in masks}
        parts = {key: _split_masks(part, num_envs) for key, part in masks.items() if key not in presence_keys}
        has = {key: masks.get(f"_{key}", [True] * num_envs) for key in parts}
        return [{key: rows[i] for key, rows in parts.items() if has[key][i]} for i in range(num_envs)]
    rows = list(masks) if np.iterable(masks) else []
    if len(rows) != num_envs:
        raise UnfitError(f"there are {len(rows)} action masks for {num_envs} observations")
    return rows
