"""`Simulators`, the batch interface that the learner steps. `backends` and `workers` implement it."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np

from galampi.environments.api_checks import read_info_numbers
from galampi.environments.failure_limit import MAX_IN_A_ROW
from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.match_policy_spaces import describe_parts, match_parts
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.environments.watchdog import Failure, Watchdog
from galampi.errors import UserError
from galampi.job import EnvironmentSettings

Spaces = tuple[gym.Space[Any], gym.Space[Any]]
"""Observation space and action space of one simulator."""
_NUM_TRIAL_STEPS = 5


class Step(NamedTuple):
    """Results of one step of B simulators.

    Attributes:
        observations: Encoded observations [B, ...], in an array that no later step changes.
        rewards: [B] float32, as the environment gives them.
        terminated: [B] bool.
        truncated: [B] bool; also set where a simulator failed.
        life_lost: [B] bool; an Atari life was lost while the episode continues.
        masks: Action masks for the next step, [B, n] bool; None if the environment gives no masks.
        numbers: Numbers in the last info of episodes that ended, by the simulator's index on the rank.
        failures: Exceptions, crashes, timeouts and numbers that are not finite.
        cut: Indices of simulators whose episode galampi itself truncated; their returns are not recorded.
        last_observations: Final observations by simulator index, with same-step autoreset. `observations` then already
            holds the first observation of the next episode.
        waiting: [B] bool, agents whose episode has ended earlier, and whose game has not been reset yet; their next
            step is no env step either. None unless the environment is multi-agent.
        infos: [B, k] float32, the numbers that `report_infos` has asked for; NaN where one is missing.
        failed: Indices of simulators that have no result, because they, their worker or their vector environment
            failed. This is no env step, and their episodes are not recorded.
        raw: Observation and info of each simulator as it gave them, after `report_raw`; empty for built-in simulators.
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
    infos: np.ndarray | None = None
    failed: Sequence[int] = ()
    raw: Sequence[tuple[Any, Mapping[Any, Any]]] = ()


def blank_step(observations: np.ndarray, masks: np.ndarray | None) -> Step:
    """Return a step without rewards or ends of episodes, as a reset gives it."""
    no_flags = np.zeros(len(observations), np.bool_)
    return Step(observations, no_flags.astype(np.float32), no_flags, no_flags, no_flags, masks)


def join_steps(steps: Sequence[Step]) -> Step:
    """Return the steps of several batches as one. Their failures must already have the indices of the whole."""
    shifted = list(zip(accumulate((len(step.rewards) for step in steps), initial=0), steps, strict=False))
    joined: dict[str, Any] = {}
    for name in ("observations", "rewards", "terminated", "truncated", "life_lost", "masks", "infos"):
        arrays = [getattr(step, name) for step in steps]
        joined[name] = None if arrays[0] is None else np.concatenate(arrays)
    for name in ("numbers", "last_observations"):
        joined[name] = {first + i: row for first, step in shifted for i, row in getattr(step, name).items()}
    for name in ("cut", "failed"):
        joined[name] = [first + i for first, step in shifted for i in getattr(step, name)]
    waiting = [np.zeros_like(step.terminated) if step.waiting is None else step.waiting for step in steps]
    return Step(
        **joined,
        failures=[failure for step in steps for failure in step.failures],
        raw=[each for step in steps for each in step.raw],
        waiting=np.concatenate(waiting),
    )


class Simulators:
    """B simulators of one environment.

    The step that ends an episode returns its last observation. The next step ignores its action and resets the
    simulator (gymnasium's NEXT_STEP autoreset). Vector environments of other modes give `Step.last_observations`.

    Attributes:
        num_envs: B.
        tasks: Task of each simulator, as an index into `environment.tasks`; all 0 in a job without tasks.
        single_observation_space: Observation space of one simulator, without an action mask.
        single_action_space: Action space of one simulator.
        encoding: Encoding of observations.
        actuation: Conversion of a policy's actions.
        masks: Action masks for the next step, [B, n] bool; None if the environment gives no masks.
        raw: Newest observation and info of each simulator, as it gave them; empty without `report_raw`.
        reports_lost_lives: Whether `Step.life_lost` is ever set; see `life_loss_ends_return`.
        description: Settings, for the results file.
        watchdog: Detects hangs in the user's environment; None for built-in simulators, and inside a worker.
    """

    watchdog: Watchdog | None = None
    info_keys: Sequence[str] = ()
    reports_raw = reports_lost_lives = False
    raw: Sequence[tuple[Any, Mapping[Any, Any]]] = ()

    def __init__(self, environment: EnvironmentSettings, spaces: Spaces, num_envs: int) -> None:
        self.num_envs, self.tasks = num_envs, [0] * num_envs
        self.single_observation_space, self.single_action_space = spaces
        self.encoding = Encoding(self.single_observation_space)
        self.actuation = Actuation(self.single_action_space, is_scaled=environment.scale_actions)
        self.masks: np.ndarray | None = None
        self.description: dict[str, str | int | float] = {"vector": "galampi", "num_processes": 1}
        self._lives = self._no_flags = np.zeros(num_envs, np.bool_)
        self._steps_to_cut: np.ndarray | None = None
        self._failed_start: Step | None = None

    def spaces(self) -> Spaces:
        """Return the observation space and the action space of one simulator."""
        return self.single_observation_space, self.single_action_space

    def describe(self) -> dict[str, str | int | float]:
        """Return `description`, which a rank can ask of its worker only by a method."""
        return self.description

    @property
    def parts(self) -> str:
        """Names and forms of the parts of observations and actions, in the order of their encoding."""
        return describe_parts(self.single_observation_space, self.single_action_space)

    def match_parts(self, parts: str) -> None:
        """Encode observations in the order of a policy's `parts`, before the reset; raise UserError if they differ."""
        self.single_observation_space = match_parts(parts, self.single_observation_space, self.single_action_space)
        self.encoding = Encoding(self.single_observation_space)
        self._pass_on("match_parts", self.parts)

    def reset(self) -> np.ndarray:
        """Start an episode in every simulator, with seed + i in simulator i, and return observations [B, ...].

        Raise UserError if a simulator fails.
        """
        if (step := self._begin()).failures:
            raise UserError(step.failures[0].error)
        return step.observations

    def reset_with_restarts(self) -> np.ndarray:
        """Reset as `reset` does, but let simulators fail: the first step restarts them, and reports their failures.

        Until then they show another simulator's observation. Raise UserError if all simulators keep failing.
        """
        failures: list[Failure] = []
        try:
            while len((step := self._begin()).failed) == self.num_envs:
                failures += step.failures
                if len(failures) > MAX_IN_A_ROW:
                    raise UserError(failures[0].error)
        except UserError:
            self.close()
            raise
        step.observations[list(step.failed)] = step.observations[min({*range(self.num_envs)} - {*step.failed})]
        self._failed_start = step._replace(failures=[*failures, *step.failures])
        return step.observations

    def find_learning_wrappers(self) -> list[str]:
        """Return the wrappers whose statistics change in a few steps, and stay changed after a reset.

        A reset must follow. Simulators without statistics take no step; if one fails, all statistics count.
        """
        if not (found := self.read_statistics()) or self._begin().failures:
            return list(found)
        first = self.read_statistics()
        for _ in range(_NUM_TRIAL_STEPS):
            if (step := self.step(self.actuation.examples(self.num_envs, self.masks))).failures:
                return list(found)
            if step.terminated.any() or step.truncated.any():
                break
        later = self.read_statistics()
        if self._begin().failures:
            return list(found)
        return [name for name, last in self.read_statistics().items() if first.get(name) not in (later.get(name), last)]

    def read_statistics(self) -> dict[str, bytes]:
        """Return `wrapper_chain.read_statistics` of all simulators, concatenated."""
        return {}

    def _begin(self) -> Step:
        self._keep(step := self._start())
        self.description |= {"parts": self.parts, "masked": int(step.masks is not None)}
        return step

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
        if (start := self._failed_start) is not None:
            self._failed_start = None
            step = step._replace(failures=[*start.failures, *step.failures], failed=[*start.failed, *step.failed])
        self._keep(step)
        if self.info_keys and step.infos is None:
            step = step._replace(infos=self._read_infos([{}] * self.num_envs))
        if self._steps_to_cut is None:
            return step
        remaining = np.where(step.terminated | step.truncated, -1, self._steps_to_cut - 1)
        self._steps_to_cut = remaining if remaining.max() > 0 else None
        cut = np.flatnonzero(remaining == 0).tolist()
        for index in cut:
            self._end_episode(index)
        return step._replace(truncated=step.truncated | (remaining == 0), cut=[*step.cut, *cut])

    def report_infos(self, keys: Sequence[str]) -> None:
        """Let each step hold these numbers of the infos."""
        self.info_keys = keys
        self._pass_on("report_infos", keys)

    def report_raw(self, is_on: bool = True) -> None:
        """Keep `raw` up to date, from the next reset on. Workers send objects in an info as text; see `to_plain`."""
        self.reports_raw = is_on
        self._pass_on("report_raw", is_on)

    def _pass_on(self, method: str, argument: Any) -> None:
        """Call a method of the batches of which this one consists, if there are any."""

    def _keep(self, step: Step) -> None:
        self.masks, self.raw = step.masks, step.raw
        if self.reports_raw and not step.raw:
            self.raw = [(observation, {}) for observation in self.encoding.decode(step.observations)]

    def _find_lost_lives(self, lives: np.ndarray, has_ended: np.ndarray) -> np.ndarray:
        """Return [B] bool: `lives` [B] has decreased since the last call, and the episode continues."""
        before, self._lives = self._lives, lives  # A reset only ever increases the lives.
        return (lives < before) & ~has_ended if self.reports_lost_lives else self._no_flags

    def _read_infos(self, infos: Iterable[Mapping[Any, Any]]) -> np.ndarray | None:
        if not self.info_keys:
            return None
        return np.array(
            [[each.get(key, np.nan) for key in self.info_keys] for each in map(read_info_numbers, infos)], np.float32
        )

    def cut_first_episodes(self, lengths: np.ndarray) -> None:
        """Truncate the first episode of each simulator if it has not ended after `lengths` [B] steps."""
        self._steps_to_cut = lengths

    def _start(self) -> Step:
        """Start an episode in every simulator, with its seed; with a new one in a simulator that has failed."""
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
        self._pass_on("set_job_env_steps", env_steps)

    def close(self) -> None:
        """Close the simulators, and their threads or processes."""


def check_same_spaces(
    environment: EnvironmentSettings, number: int, spaces: Spaces, first: Spaces, first_number: int = 0
) -> None:
    """Raise UserError if the spaces of simulator `number` differ from those of simulator `first_number`."""
    for name, space, expected in zip(("observation_space", "action_space"), spaces, first, strict=True):
        if space == expected:
            continue
        if (task := environment.task_of(number)) == (first_task := environment.task_of(first_number)):
            raise UserError(
                f"{environment.id}: {name} of simulator {number} is {space}; "
                f"must equal the other simulators' {expected}"
            )
        names, own, other = environment.task_names, *(" ".join(str(each).split()) for each in (space, expected))
        advice = "; set environment.full_action_space = true" * (environment.is_atari and name == "action_space")
        raise UserError(
            f"the {name} of the task {names[task]!r} is {own}; must equal that of the task "
            f"{names[first_task]!r}, {other}{advice}"
        )


def spaces_of_policy(
    environment: EnvironmentSettings, observation_space: gym.Space[Any], action_space: gym.Space[Any]
) -> Spaces:
    """Return the spaces without `environment.action_mask`; raise UserError if that setting does not fit them."""
    if not (key := environment.action_mask):
        return observation_space, action_space
    if not isinstance(observation_space, gym.spaces.Dict) or key not in observation_space.spaces:
        raise UserError(f"environment.action_mask is {key!r}; must be a key of the observations of {environment.id}")
    if not Actuation(action_space).num_choices:
        raise UserError(f"environment.action_mask does nothing: the actions of {environment.id} are continuous (a Box)")
    return gym.spaces.Dict({name: part for name, part in observation_space.items() if name != key}), action_space
