"""The baselines of `evaluate --against`: no action, random actions, a user's controller, or another run.

A controller gets its own random numbers, and copies of observation and info. From worker processes, it gets the
numbers, arrays, lists and dicts of the info as they are, and other objects as text. Its actions go to the plant
directly, also in a job with `environment.controller`.
"""

import copy
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments import Simulators
from galampi.environments.controller import Controller, ControllerError
from galampi.environments.failure_limit import MAX_IN_A_ROW
from galampi.environments.find_players import in_whole_games
from galampi.environments.make_env import is_built_in
from galampi.environments.nan_check import InvalidResultError
from galampi.environments.seeding import restored_generators
from galampi.errors import UserError
from galampi.job import EnvironmentSettings, Job, are_equal, import_module, import_modules
from galampi.job.environment_settings import Wrapper
from galampi.job.parsing import load_toml
from galampi.job.section import Tag
from galampi.job.setting_keys import tagged_settings
from galampi.job.user_modules import find_changed_code, import_object, named_modules
from galampi.policies.actor import Player
from galampi.policies.play_episodes import Choose, EpisodeSeries, NoActionError
from galampi.policies.stored_policy import find_policy
from galampi.runtime.paths import expand_path

_Act = Callable[[], np.ndarray]
"""Function that returns the next action of one episode, in the policy's units."""
_REWARD_WRAPPERS = gym.RewardWrapper, gym.vector.VectorRewardWrapper, gym.wrappers.NormalizeReward


class _CanActError(Exception):
    """Ends the trial of a baseline before its first env step."""


class Baseline:
    """A rival of the policy. It acts in each episode by a new function; `seed` is for random actions.

    Attributes:
        settings: Settings of the environment that are the baseline's own.
        caveat: Reason to doubt the comparison with this baseline; '' if there is none.
    """

    def __init__(self, name: str, seed: int) -> None:
        self.name, self._seed, self._subject = name, seed, f"the baseline {name!r}"
        self.settings: dict[str, Any] = {"controller": "", "observe_task": False}
        self.caveat = ""

    def check(self, series: EpisodeSeries) -> None:
        """Raise UserError if the baseline lacks its first action in ten episodes in a row; take no env step."""
        trial, size = series.with_settings(self.settings), in_whole_games(series.environment, 1)
        trial.num_episodes, trial.batch_size, trial.numbers = MAX_IN_A_ROW * size, size, ()
        trial.in_turn = not is_built_in(trial.environment)
        with suppress(_CanActError):
            if errors := [episode.error for episode in trial.play(self.name, self._try_to_act) if episode.length]:
                raise UserError(errors[0])

    def _try_to_act(self, simulators: Simulators, first: int) -> Choose:
        choose = self.choose_for(simulators, first)

        def choose_once(*seen: np.ndarray) -> np.ndarray:
            choose(*seen)
            raise _CanActError

        return choose_once

    def choose_for(self, simulators: Simulators, first: int) -> Choose:
        """Return the function that acts in a batch of episodes."""
        episodes = [self._begin(simulators, i, first + i) for i in range(simulators.num_envs)]

        def choose(observations: np.ndarray, life_lost: np.ndarray, playing: np.ndarray) -> np.ndarray:
            actions, errors = list(simulators.actuation.examples(len(episodes), simulators.masks)), {}
            for i in np.flatnonzero(playing).tolist():
                try:
                    actions[i] = self._act(episodes[i], simulators, i)
                except ControllerError as error:
                    errors[i] = str(error)
            if errors:
                raise NoActionError(errors, np.stack(actions))
            return np.stack(actions)

        return choose

    def _begin(self, simulators: Simulators, index: int, episode: int) -> _Act:
        raise NotImplementedError

    def _act(self, act: _Act, simulators: Simulators, index: int) -> np.ndarray:
        try:
            action = act()
        except InvalidResultError as error:
            raise ControllerError(f"{self._subject}: {error}") from None
        if simulators.masks is not None and not simulators.actuation.allows(simulators.masks[index], action):
            raise ControllerError(f"{self._subject}: the action mask forbids its action {simulators.actuation(action)}")
        return action


class _Zero(Baseline):
    def _begin(self, simulators: Simulators, index: int, episode: int) -> _Act:
        if simulators.actuation.num_choices:
            self.caveat = "actions are discrete: the baseline zero takes choice 0, whatever that does"
        return simulators.actuation.zero


class _Random(Baseline):
    def _begin(self, simulators: Simulators, index: int, episode: int) -> _Act:
        space, actuation = copy.deepcopy(simulators.single_action_space), simulators.actuation
        space.seed(self._seed + episode)

        def act() -> np.ndarray:
            action = actuation.invert(space.sample())
            if simulators.masks is None:
                return action
            scores = space.np_random.random((1, actuation.num_choices)) + simulators.masks[index]
            return np.where(actuation.sizes, actuation.examples(1, scores)[0], action)

        return act


class _Controller(Baseline):
    def __init__(self, name: str, seed: int) -> None:
        super().__init__(name, seed)
        if os.getcwd() not in sys.path:
            sys.path.append(os.getcwd())
        self._reference, brace, table = map(str.strip, name.partition("{"))
        try:
            self._kwargs = load_toml(f"kwargs = {brace + table or '{}'}")["kwargs"]
        except ValueError, RecursionError:
            raise UserError(f"a baseline is {name!r}; must be module:Name {{ key = value, ... }}") from None
        with restored_generators():
            import_object(self._reference, f"a baseline is {name!r}")

    def _begin(self, simulators: Simulators, index: int, episode: int) -> _Act:
        # The simulator's seed, which a controller also gets under a residual policy.
        seed = int(simulators.description["first_seed"]) + index
        controller = Controller(self._reference, self._kwargs, simulators.single_action_space, seed, self._subject)
        return lambda: simulators.actuation.invert(controller(*simulators.raw[index]))


class _OtherRun(Baseline):
    """The policy of another run. It sees and acts as in its training, but on the plant and for the rewards of `job`."""

    def __init__(self, name: str, seed: int, job: Job, is_greedy: bool) -> None:
        super().__init__(name, seed)
        self._stored, self._job, self._is_greedy = find_policy(expand_path(name)), job, is_greedy
        other = self._stored.job
        if other.environment.observe_task and other.environment.task_names != job.environment.task_names:
            raise UserError(f"{self._subject} observes its task, so it must have the same tasks, in the same order")
        try:
            self._player = Player(self._stored, seed, _match_tasks(job.environment, other.environment))
        except UserError as error:
            raise UserError(f"{self._subject}: {error}") from None
        if other.modules_folder and other.modules_folder not in sys.path:
            sys.path.append(other.modules_folder)
        of_policy = tagged_settings(Tag.POLICY)
        self.settings = {name: value for name, value in other.environment if f"environment.{name}" in of_policy}
        (rewards, ours), (_, theirs) = _split_wrappers(job.environment), _split_wrappers(other.environment)
        caveats = []
        if not are_equal(*([each.model_dump() for each in wrappers] for wrappers in (ours, theirs))):
            self.settings["wrappers"] = (*theirs, *rewards)
            caveats.append("plays with its own wrappers, which must not change the plant or the rewards")
        if not all(
            any(_is_same(own, each) for each in other.environment.each_task) for own in job.environment.each_task
        ):
            caveats.append("was trained with another environment.id or other kwargs")
        if changed := self._find_changed_modules():
            caveats.append(f"was trained with another version of the module {', '.join(changed)}")
        self.caveat = f"the run {name} {', and '.join(caveats)}" if caveats else ""

    def _find_changed_modules(self) -> list[str]:
        """Return the modules of the environment that differ from those of its training; names may be taken by ours."""
        played = Job(environment=self._job.environment.model_copy(update=self.settings))
        for key, module in named_modules(played):
            import_module(module, f"{self._subject}: {key} names the module {module!r}, which")
        return find_changed_code(played, self._stored.modules)

    def check(self, series: EpisodeSeries) -> None:
        try:
            super().check(series)
        except UserError as error:
            raise UserError(f"{self._subject} does not fit this environment: {error}") from None

    def _try_to_act(self, simulators: Simulators, first: int) -> Choose:
        """Only build the network: an action would draw random numbers."""
        other = self._stored.job
        has_modules = ":" in other.network.kind or other.network.distribution
        if has_modules:
            import_modules(Job(modules_folder=other.modules_folder, network=other.network))
        self._player.build(simulators)
        if has_modules:  # Its folder may have modules with the names of this job's.
            import_modules(self._job.for_playing)
        raise _CanActError

    def choose_for(self, simulators: Simulators, first: int) -> Choose:
        return self._player.choose_for(simulators, first, is_greedy=self._is_greedy)


def _is_same(task: EnvironmentSettings, other: EnvironmentSettings) -> bool:
    return task.id == other.id and are_equal(task.kwargs, other.kwargs)


def _match_tasks(ours: EnvironmentSettings, theirs: EnvironmentSettings) -> list[str | None]:
    """Return another run's name for each of our tasks: that of an equal task, or else our own name if it has that."""
    matched = []
    for name, task in zip(ours.task_names or [None], ours.each_task, strict=True):
        equal = [
            each for each, other in zip(theirs.task_names, theirs.each_task, strict=False) if _is_same(task, other)
        ]
        matched.append(name if name in (equal or theirs.task_names) else next(iter(equal), None))
    return matched


def _split_wrappers(environment: EnvironmentSettings) -> tuple[list[Wrapper], list[Wrapper]]:
    """Return the wrappers that change only rewards, and the others."""
    rewards, others = list[Wrapper](), list[Wrapper]()
    for entry in environment.wrappers_and_kwargs:
        found = import_object(entry.wrapper, f"environment.wrappers names {entry.wrapper!r}")
        (rewards if isinstance(found, type) and issubclass(found, _REWARD_WRAPPERS) else others).append(entry)
    return rewards, others


def find_baseline(name: str, job: Job, seed: int, *, is_greedy: bool) -> Baseline:
    """Return the baseline of a name, for the environment of a job; raise UserError if there is none."""
    built_in = {"zero": _Zero, "random": _Random}
    if name in built_in:
        return built_in[name](name, seed)
    if name and os.path.exists(expand_path(name)) and not name.endswith(".py"):
        return _OtherRun(name, seed, job, is_greedy)
    if ":" in name:
        return _Controller(name, seed)
    raise UserError(
        f"a baseline is {name!r}; must be zero, random, 'module:Name' of a controller, or the folder of a run"
    )
