"""`Simulators`, the batch interface that the learner steps, and its serial implementation for single environments."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from galampi.environments.backends.single_env import (
    NO_OBSERVATION,
    NO_RESULT,
    Result,
    Simulator,
    Spaces,
    describe_simulator,
)
from galampi.environments.checks import read_flags, read_info_numbers, read_mask, read_rewards
from galampi.environments.life_loss import LifeCounter
from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.action_masks import MASK_KEY
from galampi.environments.spaces.observation_encoding import Encoding, InvalidResultError, shorten_value
from galampi.environments.spaces.part_names import describe_parts, match_parts
from galampi.environments.watchdog import Activity, Failure, Watchdog
from galampi.errors import UserError
from galampi.job import EnvironmentSettings

RESTART_ADVICE = "set environment.step_timeout_s to restart simulators that hang"
_SYNC_ADVICE = (
    "a simulator in the rank's own process cannot be restarted: set environment.vectorization to 'auto', and "
    "environment.step_timeout_s"
)


class Step(NamedTuple):
    """Results of one step of B simulators.

    Attributes:
        observations: Encoded observations [B, ...], in an array that no later step changes.
        rewards: [B] float32, as the environment gives them.
        terminated: [B] bool.
        truncated: [B] bool; also set where a simulator failed.
        life_lost: [B] bool; an Atari life was lost while the episode continues; see `life_loss`.
        masks: Action masks for the next step, [B, n] bool; None if the environment gives no masks.
        numbers: Numbers in the last info of episodes that ended, by the simulator's index on the rank.
        failures: Exceptions that simulators raised; the returns of these episodes are not recorded.
        cut: Indices of simulators whose episode galampi itself truncated; their returns are not recorded either.
        last_observations: Final observations by simulator index, with same-step autoreset. `observations` then already
            holds the first observation of the next episode.
        waiting: [B] bool, players whose episode has ended earlier, and whose game has not been reset yet; their next
            step is no env step either. None without players.
    """

    observations: np.ndarray
    rewards: np.ndarray
    terminated: np.ndarray
    truncated: np.ndarray
    life_lost: np.ndarray
    masks: np.ndarray | None = None
    numbers: Mapping[int, Mapping[str, float]] = {}
    failures: Sequence[Failure] = ()
    cut: Sequence[int] = ()
    last_observations: Mapping[int, np.ndarray] = {}
    waiting: np.ndarray | None = None


class Simulators:
    """B simulators of one environment.

    The step that ends an episode returns its last observation. The next step ignores its action and resets the
    simulator (gymnasium's NEXT_STEP autoreset). Vector environments of other modes give `Step.last_observations`.

    Attributes:
        num_envs: B.
        single_observation_space: Observation space of one simulator, without an action mask.
        single_action_space: Action space of one simulator.
        encoding: Encoding of observations.
        actuation: Conversion of a policy's actions.
        masks: Action masks for the next step, [B, n] bool; None if the environment gives no masks.
        description: Settings, for the results file.
        watchdog: Detects hangs in the user's environment; None for built-in simulators, and inside a worker.
    """

    watchdog: Watchdog | None = None

    def __init__(
        self, environment: EnvironmentSettings, spaces: Spaces, num_envs: int, *, life_ends_return: bool = False
    ) -> None:
        self.num_envs = num_envs
        self.single_observation_space, self.single_action_space = spaces
        self.encoding = Encoding(self.single_observation_space)
        self.actuation = Actuation(self.single_action_space, is_scaled=environment.scale_actions)
        self.masks: np.ndarray | None = None
        self.description: dict[str, str | int | float] = {"vector": "galampi", "num_processes": 1}
        self._lives = LifeCounter(num_envs, is_enabled=life_ends_return)
        self._no_flags = np.zeros(num_envs, np.bool_)
        self._has_mask_in_info = False
        self._steps_to_cut: np.ndarray | None = None

    @property
    def parts(self) -> str:
        """Names and forms of the parts of observations and actions, in the order of their encoding."""
        return describe_parts(self.single_observation_space, self.single_action_space)

    @property
    def ignores_masks(self) -> bool:
        """Whether the first reset has given an action mask although no action is a choice."""
        has_masks = self._has_mask_in_info or any(part.keys[:1] == (MASK_KEY,) for part in self.encoding.parts)
        return has_masks and not self.actuation.num_choices

    def match_parts(self, parts: str) -> None:
        """Encode observations in the order of a policy's `parts`, before the reset; raise UserError if they differ."""
        self.single_observation_space = match_parts(parts, self.single_observation_space, self.single_action_space)
        self.encoding = Encoding(self.single_observation_space)

    def reset(self) -> np.ndarray:
        """Start an episode in every simulator, with seed + i in simulator i, and return observations [B, ...]."""
        step = self._start()
        self.masks = step.masks
        self.description |= {"parts": self.parts, "masked": int(step.masks is not None)}
        return step.observations

    def step(self, actions: np.ndarray) -> Step:
        """Step every simulator with the policy's actions [B, *shape], see `Actuation`.

        Raise ValueError if an action lies outside the action space, and UserError if a simulator breaks gymnasium's
        API.
        """
        if len(actions) != self.num_envs:
            raise ValueError(f"number of actions is {len(actions)}; must be {self.num_envs}")
        # The Atari emulator would wait forever after an invalid action.
        self.actuation.check(actions)
        step = self._advance(actions)
        self.masks = step.masks
        if self._steps_to_cut is None:
            return step
        remaining = np.where(step.terminated | step.truncated, -1, self._steps_to_cut - 1)
        self._steps_to_cut = remaining if remaining.max() > 0 else None
        cut = np.flatnonzero(remaining == 0).tolist()
        for index in cut:
            self._end_episode(index)
        return step._replace(truncated=step.truncated | (remaining == 0), cut=[*step.cut, *cut])

    def cut_first_episodes(self, lengths: np.ndarray) -> None:
        """Truncate the first episode of each simulator if it has not ended after `lengths` [B] steps."""
        self._steps_to_cut = lengths

    def _start(self) -> Step:
        """Start an episode in every simulator, with its seed."""
        raise NotImplementedError

    def _advance(self, actions: np.ndarray) -> Step:
        """Step every simulator with checked actions [B, *shape]."""
        raise NotImplementedError

    def _end_episode(self, index: int) -> None:
        """Let the next step reset a simulator."""
        raise NotImplementedError

    def deactivate(self, index: int) -> None:
        """Declare that a simulator's later results are unused, so that it need not be stepped."""

    def set_job_env_steps(self, env_steps: int) -> None:
        """Set the attribute `job_env_steps` of environments and wrappers that have it, before their next reset.

        A curriculum then continues after a resume.
        """

    def close(self) -> None:
        """Close the simulators, and their threads or processes."""


class Results(NamedTuple):
    """Unchecked results of one call of several single environments.

    Attributes:
        results: Result of each simulator.
        failures: Exceptions raised during the call.
        lives: Lives of each Atari game; empty for other environments.
    """

    results: list[Result]
    failures: list[Failure]
    lives: list[int]


class SingleSimulators(Simulators):
    """Base class for a batch of single (non-vector) environments; checks and encodes their results together."""

    def __init__(
        self,
        environment: EnvironmentSettings,
        spaces: Spaces,
        indices: Sequence[int],
        first_number: int,
        activities: Sequence[Activity],
        *,
        life_ends_return: bool,
    ) -> None:
        super().__init__(environment, spaces, len(indices), life_ends_return=life_ends_return)
        self._settings, self._indices, self._first_number = environment, indices, first_number
        self._activities = activities
        self._has_masks = bool(environment.action_mask)
        self._observations = np.zeros((len(indices), *self.encoding.shape), self.encoding.dtype)
        self._has_ended = [False] * len(indices)

    def start_each(self) -> Results:
        """Start an episode in every simulator, with its seed."""
        raise NotImplementedError

    def step_each(self, actions: Sequence[Any], has_ended: Sequence[bool]) -> Results:
        """Step each simulator with its converted action, or reset it where `has_ended`."""
        raise NotImplementedError

    def _start(self) -> Step:
        results, failures, lives = self.start_each()
        self._has_mask_in_info = any(MASK_KEY in result[4] for result in results)
        self._has_masks = self._has_masks or self._has_mask_in_info
        return self._combine(results, failures, lives)

    def _advance(self, actions: np.ndarray) -> Step:
        return self._combine(*self.step_each(self.actuation.each(actions), self._has_ended))

    def _end_episode(self, index: int) -> None:
        self._has_ended[self._indices.index(index)] = True

    def _combine(self, results: list[Result], failures: list[Failure], lives: list[int]) -> Step:
        try:
            observations, rewards, terminated, truncated = self._read(results)
        except InvalidResultError:
            # Reading them one by one finds the simulator at fault.
            parts = []
            for index, result in zip(self._indices, results, strict=True):
                try:
                    parts.append(self._read([result]))
                except InvalidResultError as error:
                    raise self._fault(index, str(error)) from None
            observations, rewards, terminated, truncated = (np.concatenate(each) for each in zip(*parts, strict=True))
        if len(observations) < len(results):
            # Simulators without an observation repeat their last one.
            repeated = self._observations.copy()
            repeated[[result[0] is not NO_OBSERVATION for result in results]] = observations
            observations = repeated
        self._observations = observations
        has_ended = terminated | truncated
        self._has_ended = has_ended.tolist()
        life_lost = self._lives.find_lost(np.array(lives), has_ended) if lives else self._no_flags
        numbers = {self._indices[i]: read_info_numbers(results[i][4]) for i in has_ended.nonzero()[0].tolist()}
        masks = self._read_masks(results) if self.actuation.num_choices else None
        return Step(observations, rewards, terminated, truncated, life_lost, masks, numbers, failures)

    def _read(self, results: Sequence[Result]) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
        observations, rewards, terminated, truncated, _ = zip(*results, strict=True)
        given = [observation for observation in observations if observation is not NO_OBSERVATION]
        try:
            encoded = self.encoding.batch(given) if given else self._observations[:0]
        except InvalidResultError as error:
            raise InvalidResultError(f"the observation {error}") from None
        flags = read_flags("terminated", terminated), read_flags("truncated", truncated)
        return encoded, read_rewards(rewards), *flags

    def _read_masks(self, results: Sequence[Result]) -> np.ndarray | None:
        if not self._has_masks and not [result for result in results if MASK_KEY in result[4]]:
            return None
        masks = np.ones((len(results), self.actuation.num_choices), np.bool_)
        for row, index, (observation, _, _, _, info) in zip(masks, self._indices, results, strict=True):
            try:
                if observation is not NO_OBSERVATION and (mask := self._read_mask(observation, info)) is not None:
                    row[:] = mask
            except InvalidResultError as error:
                raise self._fault(index, str(error)) from None
        return masks if self._has_masks else None

    def _read_mask(self, observation: Any, info: Mapping[Any, Any]) -> np.ndarray | None:
        """Return the allowed choices [n] of one simulator; None if it gave no mask."""
        mask = info.get(MASK_KEY)
        if key := self._settings.action_mask:
            if not isinstance(observation, Mapping) or key not in observation:
                raise InvalidResultError(f"the observation has no {key!r}: {shorten_value(observation)}")
            mask = mask if self.actuation.is_nested else observation[key]
        if mask is None:
            return None
        if not self._has_masks:
            raise InvalidResultError(
                "there is an action mask, but the first reset gave none; every reset must give one"
            )
        return read_mask(mask, self.actuation.num_choices)

    def _fault(self, index: int, text: str) -> UserError:
        activity = self._activities[index]
        place = describe_simulator(self._settings, self._first_number, index, activity.episode, activity.step)
        return UserError(f"{place}: {text}")


class SerialSimulators(SingleSimulators):
    """Simulators in this process that step one after the other."""

    def __init__(
        self,
        environment: EnvironmentSettings,
        indices: Sequence[int],
        first_number: int,
        first_seed: int,
        *,
        life_ends_return: bool = False,
        render_mode: str | None = None,
        activities: Sequence[Activity] | None = None,
    ) -> None:
        """Create the simulators that have these `indices` on the rank.

        `first_number` and `first_seed` belong to the simulator with index 0. A worker passes shared `activities`, which
        its rank's watchdog polls. Raise UserError if a simulator cannot be created, or the spaces differ.
        """
        if activities is None:
            activities = [Activity() for _ in range(max(indices) + 1)]
            advice = _SYNC_ADVICE if environment.vectorization == "sync" else RESTART_ADVICE
            describe = partial(describe_simulator, environment, first_number)
            self.watchdog = Watchdog(activities, describe, environment.step_timeout_s, advice)
        self._failures: list[Failure] = []
        self._simulators = [
            Simulator(environment, self._failures, activities[i], i, first_number + i, first_seed + i, render_mode)
            for i in indices
        ]
        spaces = self._simulators[0].spaces
        for simulator in self._simulators:
            check_same_spaces(environment, simulator.number, simulator.spaces, spaces)
        super().__init__(environment, spaces, indices, first_number, activities, life_ends_return=life_ends_return)
        self._games = self._simulators if environment.is_atari else []
        self._inactive: set[int] = set()

    def start_each(self) -> Results:
        """Start an episode in every simulator, with its seed."""
        return self._collect_results([simulator.start(reseed=True) for simulator in self._simulators])

    def step_each(self, actions: Sequence[Any], has_ended: Sequence[bool]) -> Results:
        """Step each simulator with its converted action, or reset it where `has_ended`."""
        inactive, calls = self._inactive, zip(self._simulators, actions, has_ended, strict=True)
        return self._collect_results(
            [
                NO_RESULT if inactive and each.index in inactive else each.start() if ended else each.step(action)
                for each, action, ended in calls
            ]
        )

    def _collect_results(self, results: list[Result]) -> Results:
        failures = self._failures.copy()
        self._failures.clear()
        # From the emulator, because a wrapper may drop the lives from the info.
        return Results(results, failures, [game.env.unwrapped.ale.lives() for game in self._games])

    def set_job_env_steps(self, env_steps: int) -> None:
        """Set the attribute `job_env_steps` of environments and wrappers that have it, before their next reset."""
        for simulator in self._simulators:
            simulator.job_env_steps = env_steps

    def deactivate(self, index: int) -> None:
        """Stop stepping a simulator; later steps repeat its last observation."""
        self._inactive.add(index)

    def render(self) -> list[Any]:
        """Return the rendered frame of every simulator."""
        return [simulator.env.render() for simulator in self._simulators]

    def close(self) -> None:
        """Close the simulators."""
        if self.watchdog is not None:
            self.watchdog.stop()
        for simulator in self._simulators:
            simulator.close()


def check_same_spaces(environment: EnvironmentSettings, number: int, spaces: Spaces, first: Spaces) -> None:
    """Raise UserError if the spaces of simulator `number` differ from the first simulator's."""
    for name, space, expected in zip(("observation_space", "action_space"), spaces, first, strict=True):
        if space != expected:
            raise UserError(
                f"{environment.id}: {name} of simulator {number} is {space}; "
                f"must equal the other simulators' {expected}"
            )
