"""Single environments: one simulator with its seed and its failures, and batches that step in turn in this process.

A result that breaks gymnasium's API ends the job with a message of one line. An exception in a reset or a step
ends the episode, and the simulator is created again.
"""

import logging
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np

from galampi.environments.api_checks import check_result, read_flags, read_info_numbers, read_rewards
from galampi.environments.make_env import make_environment
from galampi.environments.nan_check import InvalidResultError, NotFiniteError
from galampi.environments.seeding import create_seeded, seed_after_failure, seed_spaces
from galampi.environments.simulators import Simulators, Spaces, Step, check_same_spaces, spaces_of_policy
from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.action_masks import LATE_MASK, MASK_KEY, MaskSource
from galampi.environments.watchdog import CLOSE, CONSTRUCTOR, IDLE, RESET, STEP, Activity, Failure, Watchdog
from galampi.environments.wrapper_chain import describe_layers, join_statistics, read_statistics, write_job_env_steps
from galampi.errors import USER_CODE_ERRORS, UserError
from galampi.job import EnvironmentSettings
from galampi.job.user_modules import describe_error

log = logging.getLogger(__name__)

Result = tuple[Any, Any, Any, Any, Mapping[Any, Any]]
"""Observation, reward, terminated, truncated and info, as the environment returned them."""
NO_OBSERVATION = ...
"""Placeholder observation of a failed or inactive simulator; unlike `object()`, `...` survives pickling."""
NO_RESULT: Result = NO_OBSERVATION, 0.0, False, False, {}
"""Result of an inactive simulator."""
FAILED_RESULT: Result = NO_OBSERVATION, 0.0, False, True, {}
"""Result of a simulator that failed."""


class Simulator:
    """One environment instance, which is created again after an exception.

    Attributes:
        index: Index among the simulators of this rank.
        number: Index among the simulators of all ranks.
        env: The environment, with its wrappers.
        spaces: Observation space without an action mask, and action space.
        job_env_steps: Env steps of the job so far. The environment and wrappers with this attribute get them
            before each reset, for example to choose the level of a curriculum.
    """

    def __init__(
        self,
        environment: EnvironmentSettings,
        failures: list[Failure],
        activity: Activity,
        index: int,
        number: int,
        seed: int,
        render_mode: str | None = None,
    ) -> None:
        """Create the environment; exceptions that it raises later are appended to `failures`.

        The simulator records its current call, episode and step in `activity`, for the watchdog.
        Raise UserError if it cannot be created, or its spaces do not fit the settings.
        """
        self.index, self.number, self._seed = index, number, seed
        environment = environment.for_simulator(number)
        self._settings, self._failures, self._render_mode = environment, failures, render_mode
        self._num_failures = self.job_env_steps = 0
        self._activity, self._is_broken = activity, False
        self._create(seed)
        self.spaces = spaces_of_policy(environment, self.env.observation_space, self.env.action_space)

    def _create(self, seed: int) -> None:
        self._activity.step, self._activity.call = 0, CONSTRUCTOR
        try:
            self.env: Any = create_seeded(make_environment, seed, self._settings, self.number, self._render_mode)
        finally:
            self._activity.call = IDLE
        for name in ("observation_space", "action_space"):
            if not isinstance(getattr(self.env, name, None), gym.Space):
                raise self.fault(f"has no {name} of type gymnasium.Space")
        self._masks = MaskSource(self._settings, self.env, self.env.observation_space, self.env.action_space)
        self._actuation = Actuation(self.env.action_space)

    def start(self, *, reseed: bool = False) -> Result:
        """Start an episode; with the simulator's seed if `reseed`, and with a new seed after a failure.

        Raise UserError if the result breaks gymnasium's API.
        """
        seed, activity = self._seed if reseed else None, self._activity
        activity.episode, activity.step = activity.episode + 1, 0
        try:
            if self._is_broken:
                seed = seed_after_failure(self._seed, self._num_failures)
                self._create(seed)
                self._is_broken = False
            activity.call = RESET
            if seed is not None:
                seed_spaces(self.env, seed)
            write_job_env_steps(self.env, self.job_env_steps)
            observation, info = check_result("reset", self.env.reset(seed=seed))
            return self._add_mask((observation, 0.0, False, False, info))
        except InvalidResultError as error:
            raise self.fault(str(error)) from None
        except USER_CODE_ERRORS as error:
            return self._fail(error, "its reset raises " * (activity.episode == 1))
        finally:
            activity.call = IDLE

    def step(self, action: Any) -> Result:
        """Step the environment; raise UserError if the result breaks gymnasium's API."""
        activity = self._activity
        activity.step += 1
        activity.call = STEP
        try:
            result: Result = check_result("step", self.env.step(action))
            return result if self._masks.is_info and MASK_KEY not in result[4] else self._add_mask(result)
        except InvalidResultError as error:
            raise self.fault(str(error)) from None
        except USER_CODE_ERRORS as error:
            return self._fail(error)
        finally:
            activity.call = IDLE

    def _add_mask(self, result: Result) -> Result:
        """Put the action mask into the info as [num_choices] bool, wherever it comes from.

        The mask is flattened here, because simulators may order the keys of their action space differently.
        """
        observation, reward, terminated, truncated, info = result
        if not self._actuation.num_choices:
            return result
        if (mask := self._masks.find(observation, info, has_ended=terminated or truncated)) is None:
            return result if self._masks.is_info else (*result[:4], {**info, MASK_KEY: None})
        return observation, reward, terminated, truncated, {**info, MASK_KEY: self._actuation.read_mask(mask)}

    def close(self) -> None:
        """Close the environment, unless a failure has; an exception is only logged."""
        if not self._is_broken:
            close_environment(self.env, self._activity, f"a simulator of {self._settings.id}")

    def discard(self) -> None:
        """Close the environment after a failure; the next `start` creates a new one."""
        self._num_failures += 1
        if not self._is_broken:
            self._is_broken = True
            with suppress(*USER_CODE_ERRORS):
                self.env.close()

    def fault(self, text: str) -> UserError:
        """Return the error that ends the job, with the simulator, step and episode."""
        return UserError(f"{self._place()}: {text}")

    def _fail(self, error: Exception | SystemExit, subject: str = "") -> Result:
        self.discard()
        text = "".join(traceback.format_exception(error))
        line = f"{self._place()}: {subject}{describe_error(error)}"
        self._failures.append(Failure(self.index, self._activity.episode, line, text))
        return FAILED_RESULT

    def _place(self) -> str:
        return describe_simulator(self._settings, self.number, 0, self._activity.episode, self._activity.step)


def close_environment(env: Any, activity: Activity, name: str) -> None:
    """Close a single or vector environment; an exception is only logged."""
    activity.call = CLOSE
    try:
        env.close()
    except USER_CODE_ERRORS as error:
        log.warning("closing %s: %s", name, describe_error(error))
    finally:
        activity.call = IDLE


def describe_simulator(environment: EnvironmentSettings, first_number: int, index: int, episode: int, step: int) -> str:
    """Return the name of a simulator in messages, with its step unless that is 0."""
    place = f"{environment.for_simulator(first_number + index).title}, simulator {first_number + index}"
    return f"{place}, step {step} of episode {episode}" if step else place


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
    ) -> None:
        super().__init__(environment, spaces, len(indices))
        self._settings, self._indices, self._first_number = environment, indices, first_number
        self._activities = activities
        self._observations = np.zeros((len(indices), *self.encoding.shape), self.encoding.dtype)
        self._has_ended, self._has_masks = [False] * len(indices), False

    def start_each(self) -> Results:
        """Start an episode in every simulator, with its seed."""
        raise NotImplementedError

    def step_each(self, actions: Sequence[Any], has_ended: Sequence[bool]) -> Results:
        """Step each simulator with its converted action, or reset it where `has_ended`."""
        raise NotImplementedError

    def _start(self) -> Step:
        results, failures, lives = self.start_each()
        self._has_masks = any(MASK_KEY in result[4] for result in results)
        return self._combine(results, failures, lives)

    def _advance(self, actions: np.ndarray) -> Step:
        return self._combine(*self.step_each(self.actuation.each(actions), self._has_ended))

    def _end_episode(self, index: int) -> None:
        self._has_ended[self._indices.index(index)] = True

    def _restart(self, index: int, error: str) -> str:
        """Let the next step create a simulator again; return the error with all that is known about it."""
        raise NotImplementedError

    def _combine(self, results: list[Result], failures: list[Failure], lives: list[int]) -> Step:
        try:
            observations, rewards, terminated, truncated = self._read(results)
        except InvalidResultError:
            # Reading them one by one finds the simulators at fault.
            results = [self._sound(*each, failures) for each in zip(self._indices, results, strict=True)]
            parts = [self._read([result]) for result in results]
            observations, rewards, terminated, truncated = (np.concatenate(each) for each in zip(*parts, strict=True))
        failed: list[int] = []
        if len(observations) < len(results):
            # Simulators without an observation repeat their last one.
            repeated, is_missing = self._observations.copy(), np.array([each[0] is NO_OBSERVATION for each in results])
            repeated[~is_missing] = observations
            observations, failed = repeated, list(compress(self._indices, is_missing & truncated))
        self._observations = observations
        has_ended = terminated | truncated
        self._has_ended = has_ended.tolist()
        life_lost = self._find_lost_lives(np.array(lives), has_ended) if lives else self._no_flags
        numbers = {self._indices[i]: read_info_numbers(results[i][4]) for i in has_ended.nonzero()[0].tolist()}
        masks = self._read_masks(results) if self.actuation.num_choices else None
        infos = self._read_infos(result[4] for result in results)
        raw = [(result[0], result[4]) for result in results] if self.reports_raw else ()
        flags = terminated, truncated, life_lost
        return Step(observations, rewards, *flags, masks, numbers, failures, infos=infos, failed=failed, raw=raw)

    def _sound(self, index: int, result: Result, failures: list[Failure]) -> Result:
        """Return a result that can be read. One that is not finite is added to `failures`."""
        try:
            self._read([result])
        except InvalidResultError as error:
            if not isinstance(error, NotFiniteError):
                raise self._fault(index, str(error)) from None
            if result[2] and result[0] is not NO_OBSERVATION:
                # The value of a terminal state is 0, whatever its observation.
                return self._sound(index, (NO_OBSERVATION, result[1], True, False, result[4]), failures)
            line = self._restart(index, f"{self._place(index)}: {error}")
            failures.append(Failure(index, self._activities[index].episode, line, str(error)))
            return FAILED_RESULT
        return result

    def _read(self, results: Sequence[Result]) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
        observations, rewards, terminated, truncated, _ = zip(*results, strict=True)
        flags = read_flags("terminated", terminated), read_flags("truncated", truncated)
        given = [observation for observation in observations if observation is not NO_OBSERVATION]
        try:
            encoded = self.encoding.batch(given) if given else self._observations[:0]
        except InvalidResultError as error:
            raise error.about("the observation") from None
        return encoded, read_rewards(rewards), *flags

    def _read_masks(self, results: Sequence[Result]) -> np.ndarray | None:
        """Stack the masks that `Simulator` has put into the infos; a simulator without one allows all choices."""
        given = {row: result[4][MASK_KEY] for row, result in enumerate(results) if result[4].get(MASK_KEY) is not None}
        if not self._has_masks:
            if given:
                raise self._fault(self._indices[min(given)], LATE_MASK)
            return None
        masks = np.ones((len(results), self.actuation.num_choices), np.bool_)
        for row, mask in given.items():
            masks[row] = mask
        return masks

    def _fault(self, index: int, text: str) -> UserError:
        return UserError(f"{self._place(index)}: {text}")

    def _place(self, index: int) -> str:
        activity = self._activities[index]
        return describe_simulator(self._settings, self._first_number, index, activity.episode, activity.step)


class SerialSimulators(SingleSimulators):
    """Simulators in this process that step one after the other."""

    def __init__(
        self,
        environment: EnvironmentSettings,
        indices: Sequence[int],
        first_number: int,
        first_seed: int,
        *,
        render_mode: str | None = None,
        activities: Sequence[Activity] | None = None,
    ) -> None:
        """Create the simulators that have these `indices` on the rank.

        `first_number` and `first_seed` belong to the simulator with index 0. A worker passes shared `activities`, which
        its rank's watchdog polls. Raise UserError if a simulator cannot be created, or the spaces differ.
        """
        if activities is None:
            activities = [Activity() for _ in range(max(indices) + 1)]
            describe = partial(describe_simulator, environment, first_number)
            self.watchdog = Watchdog(activities, describe, environment.step_timeout_s)
        self._failures: list[Failure] = []
        self._simulators = [
            Simulator(environment, self._failures, activities[i], i, first_number + i, first_seed + i, render_mode)
            for i in indices
        ]
        spaces = self._simulators[0].spaces
        for simulator in self._simulators:
            check_same_spaces(environment, simulator.number, simulator.spaces, spaces, self._simulators[0].number)
        super().__init__(environment, spaces, indices, first_number, activities)
        self._games = self._simulators if environment.is_atari else []
        self._inactive: set[int] = set()
        self.description |= describe_layers(self._simulators[0].env)

    def read_statistics(self) -> dict[str, bytes]:
        """Return the statistics of all simulators' wrappers."""
        return join_statistics(read_statistics(simulator.env) for simulator in self._simulators)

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

    def discard(self, index: int) -> None:
        """Close a simulator that has failed; its next reset creates it again."""
        self._simulators[self._indices.index(index)].discard()

    def _restart(self, index: int, error: str) -> str:
        self.discard(index)
        return error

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
