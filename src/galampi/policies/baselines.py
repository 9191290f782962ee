"""The baselines of `evaluate --against`: no action, random actions, a user's controller, or another run."""

import copy
import os
import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from galampi.environments import Simulators
from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.observation_encoding import InvalidResultError
from galampi.errors import UserError
from galampi.job import Job, did_you_mean, import_modules
from galampi.job.user_modules import explain_user_errors, import_object
from galampi.policies.play_episodes import Choose
from galampi.policies.player import Player
from galampi.policies.stored_policy import find_policy
from galampi.runtime.paths import expand_path

_Act = Callable[[int], np.ndarray]
"""Function of one episode, from the index of its simulator to an action in the policy's units."""


class Baseline:
    """Acts in each episode by a new function. `seed` is for random actions."""

    def __init__(self, name: str, job: Job, seed: int) -> None:
        self.name, self._job, self._seed, self._subject = name, job, seed, f"the baseline {name!r}"

    def check(self, simulators: Simulators) -> None:
        """Raise UserError if the baseline cannot act in simulators that have been reset; take no env step."""
        self._act(self._begin(simulators, 0), simulators, 0)

    def choose_for(self, simulators: Simulators, first: int) -> Choose:
        """Return the function that acts in a batch of episodes."""
        episodes = [self._begin(simulators, first + i) for i in range(simulators.num_envs)]

        def choose(observations: np.ndarray, life_lost: np.ndarray, playing: np.ndarray) -> np.ndarray:
            unused = simulators.actuation.examples(len(episodes), simulators.masks)
            return np.stack(
                [self._act(act, simulators, i) if playing[i] else unused[i] for i, act in enumerate(episodes)]
            )

        return choose

    def _begin(self, simulators: Simulators, episode: int) -> _Act:
        raise NotImplementedError

    def _act(self, act: _Act, simulators: Simulators, index: int) -> np.ndarray:
        try:
            action = act(index)
        except InvalidResultError as error:
            raise UserError(f"{self._subject}: {error}") from None
        if simulators.masks is not None and not simulators.actuation.allows(simulators.masks[index], action):
            raise UserError(f"{self._subject}: the action mask forbids its action {simulators.actuation(action)}")
        return action


class _Zero(Baseline):
    def _begin(self, simulators: Simulators, episode: int) -> _Act:
        return lambda index: simulators.actuation.zero()


class _Random(Baseline):
    def _begin(self, simulators: Simulators, episode: int) -> _Act:
        space, actuation = copy.deepcopy(simulators.single_action_space), simulators.actuation
        space.seed(self._seed + episode)

        def act(index: int) -> np.ndarray:
            action = actuation.invert(space.sample())
            if simulators.masks is None:
                return action
            scores = space.np_random.random((1, actuation.num_choices)) + simulators.masks[index]
            return np.where(actuation.sizes, actuation.examples(1, scores)[0], action)

        return act


class _Controller(Baseline):
    def __init__(self, name: str, job: Job, seed: int) -> None:
        super().__init__(name, job, seed)
        if os.getcwd() not in sys.path:
            sys.path.append(os.getcwd())
        self._named = import_object(name, f"a baseline is {name!r}")

    def _begin(self, simulators: Simulators, episode: int) -> _Act:
        with explain_user_errors(f"{self._subject} cannot be made without arguments:"):
            controller: Any = self._named() if isinstance(self._named, type) else copy.deepcopy(self._named)

        def act(index: int) -> np.ndarray:
            with explain_user_errors(f"{self._subject}, called with (observation, info), raises"):
                action = controller(*simulators.raw[index])
            return simulators.actuation.invert(action)

        return act


class _OtherRun(Baseline):
    def __init__(self, name: str, job: Job, seed: int, is_greedy: bool) -> None:
        super().__init__(name, job, seed)
        stored = find_policy(expand_path(name))
        self._other, self._player, self._is_greedy = stored.job, Player(stored, seed), is_greedy

    def check(self, simulators: Simulators) -> None:
        network = self._other.network
        has_modules = ":" in network.kind or network.distribution
        try:
            if has_modules:
                import_modules(Job(modules_folder=self._other.modules_folder, network=network))
            self._player.build(simulators)
        except UserError as error:
            raise UserError(f"{self._subject} does not fit this environment: {error}") from None
        if has_modules:  # Its folder may have modules with the names of this job's.
            import_modules(self._job.for_playing)

    def choose_for(self, simulators: Simulators, first: int) -> Choose:
        choose = self._player.choose_for(simulators, first, is_greedy=self._is_greedy)
        if (is_scaled := self._other.environment.scale_actions) == self._job.environment.scale_actions:
            return choose
        theirs = Actuation(simulators.single_action_space, is_scaled=is_scaled)
        return lambda *seen: np.stack([*map(simulators.actuation.invert, theirs.each(choose(*seen)))])


def find_baseline(name: str, job: Job, seed: int, *, is_greedy: bool) -> Baseline:
    """Return the baseline of a name, for the environment of a job; raise UserError if there is none."""
    built_in = {"zero": _Zero, "random": _Random}
    if name in built_in:
        return built_in[name](name, job, seed)
    if name and os.path.exists(expand_path(name)) and not name.endswith(".py"):
        return _OtherRun(name, job, seed, is_greedy)
    if ":" in name:
        return _Controller(name, job, seed)
    raise UserError(
        f"a baseline is {name!r}; must be zero, random, 'module:Name' of a controller, or the folder of a run"
        f"{did_you_mean(name, list(built_in))}"
    )
