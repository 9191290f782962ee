"""One simulator: an environment of a job, its seed and its failures.

A result that breaks gymnasium's API ends the job with a message of one line. An exception in the middle of an episode
ends that episode, and the simulator is created again.
"""

import logging
import traceback
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np

from galampi.environments.action_encoding import Actuation
from galampi.environments.checks import check_result
from galampi.environments.make_env import make_environment, seed_spaces, seeded_defaults
from galampi.environments.observation_encoding import UnfitError, shorten_value
from galampi.errors import USER_CODE_ERRORS, UserError
from galampi.job import Environment
from galampi.job.user_modules import describe_error

log = logging.getLogger(__name__)

Spaces = tuple[gym.Space[Any], gym.Space[Any]]
"""Observation space and action space of one simulator."""
Result = tuple[Any, Any, Any, Any, Mapping[Any, Any]]
"""Observation, reward, terminated, truncated and info, as the environment returned them."""
NO_OBSERVATION = object()
"""Observation in the result of a simulator that failed or rests."""
NO_RESULT: Result = NO_OBSERVATION, 0.0, False, False, {}
"""Result of a simulator that rests."""


class Failure(NamedTuple):
    """An exception that a simulator raised.

    Attributes:
        simulator: Index of the simulator on this rank.
        episode: Number of its episode, from 1.
        error: The exception in one line.
        traceback: The whole traceback.
    """

    simulator: int
    episode: int
    error: str
    traceback: str


class Simulator:
    """One environment.

    Attributes:
        index: Index among the simulators of this rank.
        number: Index among those of all ranks.
        env: The environment, with its wrappers.
        spaces: Observation space without an action mask, and action space.
        job_env_steps: Env steps of the job so far. An environment or wrapper with an attribute of this name gets them
            before each reset, for example to choose the level of a curriculum.
    """

    def __init__(
        self,
        environment: Environment,
        failures: list[Failure],
        index: int,
        number: int,
        seed: int,
        render_mode: str | None = None,
    ) -> None:
        """Create the environment; exceptions that it raises later are appended to `failures`.

        Raise UserError if it cannot be created, or its spaces do not fit the settings.
        """
        self.index, self.number, self._seed = index, number, seed
        self._settings, self._failures, self._render_mode = environment, failures, render_mode
        self._num_failures = self._episode = self._step = self.job_env_steps = 0
        self._is_broken = False
        with seeded_defaults(self._seed):
            self.env: Any = make_environment(environment, self.number, render_mode)
        for name in ("observation_space", "action_space"):
            if not isinstance(getattr(self.env, name, None), gym.Space):
                raise self.fault(f"has no {name} that is a space of gymnasium")
        self.spaces = spaces_of_policy(environment, self.env.observation_space, self.env.action_space)

    def start(self, *, reseed: bool = False) -> Result:
        """Start an episode; with the simulator's seed if `reseed`, and with a new seed after a failure.

        Raise UserError if the result breaks gymnasium's API, or the very first reset raises an exception.
        """
        seed = self._seed if reseed else None
        self._episode, self._step = self._episode + 1, 0
        try:
            if self._is_broken:
                seed = seed_after_failure(self._seed, self._num_failures)
                with seeded_defaults(seed):
                    self.env = make_environment(self._settings, self.number, self._render_mode)
            if seed is not None:
                seed_spaces(self.env, seed)
            if isinstance(self.env, gym.Env):
                self.env.set_wrapper_attr("job_env_steps", self.job_env_steps, force=False)
            observation, info = check_result("reset", self.env.reset(seed=seed))
        except UnfitError as error:
            raise self.fault(str(error)) from None
        except USER_CODE_ERRORS as error:
            if self._episode == 1:
                raise self.fault(f"its reset raises {describe_error(error)}") from error
            return self._fail(error)
        self._is_broken = False
        return observation, 0.0, False, False, info

    def step(self, action: Any) -> Result:
        """Take an action of the environment; raise UserError if the result breaks gymnasium's API."""
        self._step += 1
        try:
            result: Result = check_result("step", self.env.step(action))
        except UnfitError as error:
            raise self.fault(str(error)) from None
        except USER_CODE_ERRORS as error:
            return self._fail(error)
        return result

    def close(self) -> None:
        """Close the environment; an exception is only logged."""
        try:
            self.env.close()
        except USER_CODE_ERRORS as error:
            log.warning("closing a simulator of %s: %s", self._settings.id, describe_error(error))

    @cached_property
    def _actuation(self) -> Actuation:
        """Reader of masks; a flat mask has the order of this simulator's own action space."""
        return Actuation(self.spaces[1])

    def read_mask(self, observation: Any, info: Mapping[Any, Any]) -> np.ndarray | None:
        """Return the allowed choices, [num_choices] bool; None if the environment gave no mask.

        Raise UserError if the mask does not fit the actions.
        """
        mask = info.get("action_mask")
        if key := self._settings.action_mask:
            if not isinstance(observation, Mapping) or key not in observation:
                raise self.fault(f"the observation has no {key!r}: {shorten_value(observation)}")
            mask = observation[key]
        try:
            return None if mask is None else self._actuation.read_mask(mask)
        except UnfitError as error:
            raise self.fault(str(error)) from None

    def fault(self, text: str) -> UserError:
        """Return the error that ends the job, with the simulator, step and episode."""
        return UserError(f"{self._place()}: {text}")

    def _fail(self, error: Exception | SystemExit) -> Result:
        self._num_failures += 1
        self._is_broken = True
        with suppress(*USER_CODE_ERRORS):
            self.env.close()
        text = "".join(traceback.format_exception(error))
        self._failures.append(Failure(self.index, self._episode, f"{self._place()}: {describe_error(error)}", text))
        return NO_OBSERVATION, 0.0, False, True, {}

    def _place(self) -> str:
        place = f"{self._settings.id}, simulator {self.number}"
        return f"{place}, step {self._step} of episode {self._episode}" if self._step else place


def seed_after_failure(seed: int, num_failures: int) -> int:
    """Return a new seed, because the same seed would cause the same failure."""
    return int(np.random.SeedSequence([seed, num_failures]).generate_state(1)[0]) >> 1


def spaces_of_policy(
    environment: Environment, observation_space: gym.Space[Any], action_space: gym.Space[Any]
) -> Spaces:
    """Return the spaces without `environment.action_mask`; raise UserError if that setting does not fit them."""
    if environment.action_mask:
        observation_space = remove_action_mask(observation_space, environment)
        if not Actuation(action_space).num_choices:
            raise UserError(
                f"environment.action_mask does nothing: the actions of {environment.id} are continuous (a Box)"
            )
    return observation_space, action_space


def remove_action_mask(space: gym.Space[Any], environment: Environment) -> gym.Space[Any]:
    """Return an observation space without `environment.action_mask`; raise UserError if it has no such key."""
    key = environment.action_mask
    if not isinstance(space, gym.spaces.Dict) or key not in space.spaces:
        raise UserError(f"environment.action_mask is {key!r}; must be a key of the observations of {environment.id}")
    return gym.spaces.Dict({name: part for name, part in space.spaces.items() if name != key})
