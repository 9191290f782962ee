"""A stored policy as a function from observations to actions: for evaluations, notebooks and robots. Needs no MPI."""

import copy
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import gymnasium as gym
import numpy as np
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space, iterate

from galampi.environments.nan_check import InvalidResultError
from galampi.environments.observe_task import space_with_task, with_task
from galampi.environments.residual_action import Correction
from galampi.environments.simulators import spaces_of_policy
from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.action_masks import MASK_KEY
from galampi.environments.spaces.match_policy_spaces import drop_parts, match_parts
from galampi.environments.spaces.observation_encoding import Encoding, leaves
from galampi.errors import UserError, require_choice
from galampi.job import import_recorded_modules
from galampi.policies.actor import Actor, make_policy, without_critic
from galampi.policies.stored_policy import Checkpoint, StoredPolicy, find_policy
from galampi.policies.trained_spaces import Interface, interface_of, read_interface, recover_parts

log = logging.getLogger(__name__)


class Policy:
    """A trained policy: `action = policy(observation)`.

    Observations and actions are those of the environment; several observations at once give several actions. A policy
    with a recurrent network or with `environment.controller` needs `reset()` at the start of each episode. The latter
    calls the controller itself, and returns the whole action. For a game of PettingZoo, a dict of the agents'
    observations gives a dict of their actions.

    Attributes:
        observation_space: Observation space of one environment.
        action_space: Action space of one environment.
    """

    def __init__(
        self,
        stored: StoredPolicy,
        env: Any,
        *,
        greedy: bool,
        seed: int,
        autoreset_mode: AutoresetMode | str | None = None,
        task: str | None = None,
    ) -> None:
        environment = stored.job.environment
        interface = env if isinstance(env, Interface) else interface_of(env)
        (self.observation_space, self.action_space), self._players = interface.spaces, interface.players
        self._given_space = drop_parts(self.observation_space, stored.job.network.critic_keys)
        seen, taken = spaces_of_policy(environment, self._given_space, self.action_space)
        self._correction = Correction(environment, seen, taken) if environment.controller else None
        if self._correction:
            seen, taken = self._correction.observation_space, self._correction.action_space
        self._task = None
        if environment.observe_task:
            if task is None:
                raise UserError(
                    f"load_policy: the policy observes its task; give one of {environment.task_names} as task"
                )
            self._task, seen = environment.task_names.index(task), space_with_task(seen, len(environment.tasks))
        self._corrections: list[Correction] = []  # A copy for each environment.
        self._episode_seeds = count(seed)
        stored = without_critic(stored, taken)
        policy_space = match_parts(stored.parts, seen, taken)
        self._encoding = Encoding(policy_space)
        self._actuation = Actuation(taken, is_scaled=environment.scale_actions)
        self._policy = make_policy(stored, policy_space, taken, seed)
        self._greedy, self._mask_key = greedy, environment.action_mask
        self._is_masked = bool(stored.is_masked or self._mask_key) and bool(self._actuation.num_choices)
        mode = autoreset_mode or interface.autoreset_mode
        self._autoreset_mode = None if mode is None else AutoresetMode(mode)
        self._actor: Actor | None = None
        self._is_batch = self._has_seen_mask = False
        # [2, B]: whether the next observation, and the one after it, start an episode.
        self._is_first = np.zeros((2, 0), np.bool_)

    def reset(self, ended: Sequence[bool] | np.ndarray | None = None) -> None:
        """Reset the hidden state and the controller of all environments, or only where an episode has ended.

        Args:
            ended: [B], `terminated | truncated` of the last step of a vector environment. With NEXT_STEP autoreset the
                next observation is the last of its episode, so the state is reset one call later.

        Raises:
            UserError: `ended` does not have a value for each observation of the last call, or the policy has a state
                and does not know the autoreset mode.
        """
        if ended is None or self._actor is None:
            self._actor = None
            return
        flags, num_envs = np.asarray(ended, np.bool_), self._is_first.shape[1]
        if flags.shape not in ((), (1,), (num_envs,)):
            raise UserError(f"policy.reset: ended has shape {flags.shape}; must be ({num_envs},)")
        has_state = self._policy.network.recurrence is not None or self._correction is not None
        if self._autoreset_mode is None and self._is_batch and has_state:
            raise UserError(
                "policy.reset(ended) must know when episodes begin: give load_policy the vector environment as env, or "
                "autoreset_mode='NextStep' (gymnasium's default) or 'SameStep' (as in Stable-Baselines3)"
            )
        self._is_first[: 2 if self._autoreset_mode is AutoresetMode.NEXT_STEP else 1] |= flags

    def __call__(self, observation: Any, action_mask: Any = None, *, info: Any = None) -> Any:
        """Return an action for an observation, or B actions for B observations.

        A batch of Dict or Tuple actions has the layout of a vector environment; a list of observations gives a list.

        Args:
            observation: Observation of one environment, or of a vector of environments.
            action_mask: Allowed actions, as in `info["action_mask"]`; not needed if the observation has the mask. For
                agents a dict of their masks, or the infos of the game.
            info: Info that came with the observation, for `environment.controller`. Such a policy has no masks, so the
                info may also be the second argument, as it is for the controller.

        Raises:
            UserError: An observation or mask does not fit its space, or the controller fails.
        """
        if self._players and isinstance(observation, Mapping) and all(key in self._players for key in observation):
            return self._act_for_players(observation, action_mask or {})
        batch = _split_batch(self._given_space, observation)
        observations = [observation] if batch is None else batch
        num_envs = len(observations)
        if self._actor is None or num_envs != self._is_first.shape[1]:
            self._actor = Actor(self._policy, num_envs, is_greedy=self._greedy)
            self._is_first = np.array([[True], [False]]).repeat(num_envs, 1)
            self._corrections = [copy.copy(self._correction) for _ in observations] if self._correction else []
        try:
            if self._correction:
                info, action_mask = action_mask if info is None else info, None
                observations = self._add_controller_actions(
                    observations, [info] if batch is None else _split(info, num_envs)
                )
            if self._task is not None:
                observations = [with_task(each, self._task) for each in observations]
            encoded = self._encoding.batch(observations)
            given = [action_mask] if batch is None else _split(action_mask, num_envs)
            masks = self._read_masks(observations, given)
        except InvalidResultError as error:
            raise UserError(f"load_policy: the observation or mask does not fit the policy: {error}") from None
        actions = self._actor(encoded, masks, self._is_first[0])
        self._is_first = np.stack([self._is_first[1], np.zeros(num_envs, np.bool_)])
        self._is_batch = batch is not None
        actuation = self._actuation
        if self._correction:
            actions = np.stack([*map(Correction.add, self._corrections, actuation.each(actions), strict=True)])
            actuation = self._correction.actuation
        if batch is None:
            return actuation.each(actions)[0]
        return actuation.each(actions) if isinstance(observation, list) else actuation(actions)

    def _add_controller_actions(self, observations: Sequence[Any], infos: Sequence[Any]) -> list[Any]:
        """Return the policy's observations. With NEXT_STEP autoreset, an episode's last observation needs no action."""
        seen, space = [], self.observation_space
        for each, observation, info, (is_first, is_last) in zip(
            self._corrections, observations, infos, self._is_first.T, strict=True
        ):
            if is_first and not is_last:
                each.begin(next(self._episode_seeds))
            is_list = isinstance(space, gym.spaces.Box) and isinstance(observation, list | tuple)
            given = np.array(observation, space.dtype) if is_list else observation
            seen.append(each.observe(given, info or {}, is_last=is_last))
        return seen

    def _act_for_players(self, observations: Mapping[Any, Any], masks: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return the action of each agent that has an observation; `masks` holds their masks, or their infos."""
        if not observations:
            return {}
        # Every agent keeps its row, and so its hidden state. Absent agents repeat another's observation.
        rows = [player if player in observations else next(iter(observations)) for player in self._players]
        given = [masks.get(player) for player in rows]
        if not self._actuation.is_nested or any(isinstance(each, Mapping) and MASK_KEY in each for each in given):
            given = [each.get(MASK_KEY) if isinstance(each, Mapping) else each for each in given]
        actions = self([observations[player] for player in rows], given)
        return {player: action for player, action in zip(self._players, actions, strict=True) if player in observations}

    def _read_masks(self, observations: Sequence[Any], given: Sequence[Any]) -> np.ndarray | None:
        """Return masks [B, n] from the observations or `given`. A policy trained with masks needs a first one."""
        if self._mask_key or (self._is_masked and all(mask is None for mask in given)):
            key = self._mask_key or "action_mask"
            pairs = zip(observations, given, strict=True)
            given = [each.get(key, mask) if isinstance(each, Mapping) else mask for each, mask in pairs]
        if any(mask is not None for mask in given):
            allowed, self._has_seen_mask = np.ones(self._actuation.num_choices, np.bool_), True
            return np.stack([allowed if mask is None else self._actuation.read_mask(mask) for mask in given])
        if self._mask_key:
            raise InvalidResultError(f"the observation has no {self._mask_key!r}")
        if self._is_masked and not self._has_seen_mask:
            raise InvalidResultError(
                "it was trained with action masks; call policy(observation, info['action_mask']) or "
                "policy(observation, env.action_masks())"
            )
        return None


def load_policy(
    run: Path | str,
    *,
    greedy: bool = True,
    rank: int | None = None,
    task: str | None = None,
    checkpoint: Checkpoint | None = None,
    env: gym.Env[Any, Any] | VectorEnv[Any, Any, Any] | None = None,
    seed: int = 0,
    autoreset_mode: AutoresetMode | str | None = None,
) -> Policy:
    """Load the policy of a run.

    Args:
        run: Folder of the run.
        greedy: Whether to take deterministic actions, the most probable ones, instead of stochastic ones.
        rank: Rank whose policy is loaded; None for the weighted mean of all ranks.
        task: Name of the task in which the policy acts. It is needed if the policy observes its task, or if each task
            has a policy of its own.
        checkpoint: Update whose stored checkpoint is loaded, or "best" or "newest". None follows the verdict on the
            controller, and so may give the controller alone; without a verdict, or with `rank`, it is "newest".
        env: Environment with the spaces of the policy, for example a robot; None creates the job's environment.
        seed: Seed of stochastic actions, and of the random numbers of a controller.
        autoreset_mode: Mode of the vector environment, for `reset(ended)`: "NextStep", "SameStep" or "Disabled"; None
            for the mode of `env`.

    Raises:
        UserError: There is no such policy, or it does not fit the environment.
    """
    stored = find_policy(Path(run), rank=rank, update=checkpoint).for_task(task)
    import_recorded_modules(stored.job, stored.modules, log.info)
    if isinstance(autoreset_mode, str):
        require_choice("load_policy: autoreset_mode", autoreset_mode, [each.value for each in AutoresetMode])
    if env is None:
        plain = stored.job.with_environment(controller="", observe_task=False).environment.for_task(0)
        interface = read_interface(plain, tries_masks=stored.is_masked is None)
        if stored.is_masked is None:
            stored = replace(stored, is_masked=interface.gives_masks)
    else:
        interface, stored = interface_of(env), replace(stored, parts=recover_parts(stored.job, stored.parts))
    return Policy(stored, interface, greedy=greedy, seed=seed, autoreset_mode=autoreset_mode, task=task)


def _split_batch(space: gym.Space[Any], observation: Any) -> Any:
    """Split a batch into one observation for each environment; return None for a single observation."""
    if isinstance(space, gym.spaces.Dict | gym.spaces.Tuple) and isinstance(observation, list):
        return observation
    (keys, part), value = next(leaves(space)), observation
    try:
        for key in keys:
            value = value[key]
        if np.ndim(value) <= len(part.shape or ()):
            return None
        return observation if part is space else list(iterate(batch_space(space, len(value)), observation))
    except LookupError, TypeError, ValueError:
        return None  # `Encoding` reports the error.


def _split(batch: Any, num_envs: int) -> list[Any]:
    """Return the mask or info of each of B environments; a dict holds B values under each key, as gymnasium's do."""
    if batch is None:
        return [None] * num_envs
    if isinstance(batch, Mapping):
        presence_keys = {f"_{key}" for key in batch}
        parts = {key: _split(part, num_envs) for key, part in batch.items() if key not in presence_keys}
        has = {key: batch.get(f"_{key}", [True] * num_envs) for key in parts}
        return [{key: rows[i] for key, rows in parts.items() if has[key][i]} for i in range(num_envs)]
    rows = list(batch) if np.iterable(batch) else []
    if len(rows) != num_envs:
        raise InvalidResultError(f"there are {len(rows)} action masks or infos for {num_envs} observations")
    return rows
