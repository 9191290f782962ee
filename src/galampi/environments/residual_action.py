"""`environment.controller`: the simulator gets the action of the user's controller plus that of a residual policy.

    action = clip(clip(controller's action) + residual),   |residual| <= authority (high - low) / 2

This is residual policy learning (Silver et al. 2018, arXiv 1812.06298). The controller's action is clipped first, so
that the policy can also correct a controller that asks for far more than the bounds allow.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments.controller import Controller, ControllerError
from galampi.environments.nan_check import InvalidResultError
from galampi.environments.spaces.action_encoding import ActionPart, Actuation
from galampi.environments.spaces.observation_encoding import Keys
from galampi.errors import UserError
from galampi.job import EnvironmentSettings

CONTROLLER_KEY = "controller_action"
"""Key of the controller's action in the policy's observation."""
WHOLE_ACTION_KEY = "whole_action"
"""Key of a step's info that holds the action that the simulator got, as `Actuation.by_name` gives it."""


class CorrectionBox(gym.spaces.Box):
    """The residual actions of one Box of actions, `whole`."""

    def __init__(self, authority: float, whole: gym.spaces.Box) -> None:
        limit = authority * ActionPart((), whole, is_scaled=True).half_range.reshape(whole.shape)
        super().__init__(-limit, limit, whole.shape, np.float64)
        self.whole = whole


class Correction:
    """Stands between a policy and one simulator or robot, in training and in playing.

    Attributes:
        observation_space: The policy's observations: the environment's Dict with the further key `controller_action`.
            Any other observation gets the key `observation` beside it.
        action_space: The policy's residual actions, in the units and the layout of the environment's actions.
        actuation: Conversion between the environment's actions and flat rows in its units.
    """

    def __init__(
        self, environment: EnvironmentSettings, observation_space: gym.Space[Any], action_space: gym.Space[Any]
    ) -> None:
        """Derive the policy's spaces from the environment's; raise UserError if they allow no residual policy."""
        self._subject = f"the controller {environment.controller!r}"
        self._create = partial(Controller, environment.controller, environment.controller_kwargs, action_space)
        for part in Actuation(action_space).parts:
            if not part.is_continuous or not part.is_scaled.all():
                name = f"action {part.name!r}" if part.keys else "action"
                raise refusal(
                    environment,
                    f"the {name} of {environment.id} is {' '.join(str(part.space).split())}; must be continuous, "
                    "a Box with finite bounds",
                )
        self.actuation = Actuation(action_space, is_scaled=False)
        self._is_dict = isinstance(observation_space, gym.spaces.Dict)
        seen = self._by_key(getattr(observation_space, "spaces", None) if self._is_dict else observation_space)
        if CONTROLLER_KEY in seen:
            raise refusal(environment, f"the observation of {environment.id} has a key {CONTROLLER_KEY!r}; rename it")
        # gymnasium sorts a dict, but not a list.
        self.observation_space = gym.spaces.Dict([*seen.items(), (CONTROLLER_KEY, _map_boxes(action_space, _unbound))])

        self.action_space = _map_boxes(action_space, partial(CorrectionBox, environment.controller_authority))
        self._corrections = Actuation(self.action_space, is_scaled=False)
        self._proposal = self.actuation(np.zeros(self.actuation.shape))
        self._error: ControllerError | None = None

    def begin(self, seed: int, *, logs: bool = True) -> None:
        """Create the controller of a new episode; raise UserError if that fails."""
        self._controller, self._error = self._create(seed, self._subject, logs=logs), None

    def observe(self, observation: Any, info: Mapping[Any, Any], *, is_last: bool = False) -> dict[Any, Any]:
        """Call the controller, unless `is_last`, and return the policy's observation.

        If the controller fails, the observation repeats its last action, and `add` raises the error. So the step
        before stays valid, and so does an episode that needs no further action.
        """
        self._error = None
        try:
            if not is_last:
                self._proposal = self.actuation(self.actuation.invert(self._controller(observation, info)))
        except ControllerError as error:
            self._error = error
        except InvalidResultError as error:
            self._error = ControllerError(f"{self._subject}: {error}")
        return {**self._by_key(observation), CONTROLLER_KEY: self._proposal}

    def add(self, correction: Any) -> np.ndarray:
        """Return the whole action as a row for `actuation`; raise ControllerError if the controller has none."""
        if self._error is not None:
            raise self._error
        return np.asarray(self.actuation.invert(self._proposal) + self._corrections.invert(correction))

    def own_keys(self, keys: Keys) -> Keys:
        """Return the path in the environment's observation for a path in the policy's."""
        return keys[1:] if not self._is_dict and keys[0] == "observation" else keys

    def _by_key(self, observation: Any) -> Mapping[Any, Any]:
        return observation if self._is_dict and isinstance(observation, Mapping) else {"observation": observation}


class CorrectedEnv(gym.Wrapper[Any, Any, Any, Any]):
    """An environment with its controller inside. It runs wherever the simulator does, and fails and restarts as one."""

    def __init__(self, env: gym.Env[Any, Any], environment: EnvironmentSettings, number: int) -> None:
        super().__init__(env)
        self._correction = Correction(environment, env.observation_space, env.action_space)
        self.observation_space, self.action_space = self._correction.observation_space, self._correction.action_space
        self._seed, self._number = 0, number

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        """Start an episode with a new controller. That has the episode's seed, as it has when it plays alone."""
        self._seed = int(np.random.SeedSequence(self._seed).generate_state(1, np.uint64)[0]) if seed is None else seed
        observation, info = self.env.reset(seed=seed, options=options)
        self._correction.begin(self._seed, logs=self._number == 0)
        return self._correction.observe(observation, info), info

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        """Step the environment with the controller's action plus a residual action."""
        whole, actuation = self._correction.add(action), self._correction.actuation
        observation, reward, terminated, truncated, info = self.env.step(actuation(whole))
        # A truncated episode bootstraps from the value of its last observation, which needs the controller's action.
        seen = self._correction.observe(observation, info, is_last=bool(np.all(terminated)))
        return seen, reward, terminated, truncated, {**info, WHOLE_ACTION_KEY: actuation.by_name(whole)}


def refusal(environment: EnvironmentSettings, reason: str) -> UserError:
    """Return the error for an environment that allows no residual policy."""
    return UserError(
        f"environment.controller is {environment.controller!r}, but {reason}. Without this setting, "
        "`evaluate --against` still compares a policy with the controller"
    )


def _map_boxes(space: gym.Space[Any], convert: Callable[[Any], gym.Space[Any]]) -> gym.Space[Any]:
    if isinstance(space, gym.spaces.Dict):
        return gym.spaces.Dict([(key, _map_boxes(part, convert)) for key, part in space.items()])
    if isinstance(space, gym.spaces.Tuple):
        return gym.spaces.Tuple(_map_boxes(part, convert) for part in space)
    return convert(space)


def _unbound(box: gym.spaces.Box) -> gym.spaces.Box:
    """Return a Box that is encoded as plain numbers, never as an image."""
    return gym.spaces.Box(-np.inf, np.inf, box.shape, np.result_type(box.dtype, np.float32).type)
