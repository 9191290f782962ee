"""One simulator: an environment of a job, its seed and its failures.

A result that breaks gymnasium's API ends the job with a message of one line. An exception in a reset or a step
ends the episode, and the simulator is created again.
"""

import logging
import traceback
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import gymnasium as gym

from galampi.environments.api_checks import check_result
from galampi.environments.make_env import make_environment
from galampi.environments.nan_check import InvalidResultError
from galampi.environments.seeding import create_seeded, seed_after_failure, seed_spaces
from galampi.environments.simulators import spaces_of_policy
from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.action_masks import MASK_KEY, MaskSource
from galampi.environments.watchdog import CLOSE, CONSTRUCTOR, IDLE, RESET, STEP, Activity, Failure
from galampi.environments.wrapper_chain import write_job_env_steps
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
            result = self._add_mask((observation, 0.0, False, False, info))
        except InvalidResultError as error:
            raise self.fault(str(error)) from None
        except USER_CODE_ERRORS as error:
            return self._fail(error, "its reset raises " * (activity.episode == 1))
        finally:
            activity.call = IDLE
        return result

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
