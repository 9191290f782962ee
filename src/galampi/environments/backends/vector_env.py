"""Simulators of a gymnasium vector environment, with any autoreset mode.

A NEXT_STEP environment spends one step on each reset, as `Simulators` does. In the other modes the step that ends an
episode also begins the next one, and returns the final observation in `Step.last_observations`.

In `environment.kwargs`, '{simulator}' is the number of the environment's first simulator.
"""

import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from importlib.metadata import version
from typing import Any

import numpy as np
from gymnasium.vector import AsyncVectorEnv, AutoresetMode, SyncVectorEnv
from gymnasium.wrappers.vector import RecordEpisodeStatistics

from galampi.environments.api_checks import check_result, read_flags, read_info_numbers, read_rewards
from galampi.environments.backends.envpool_tasks import EnvPool
from galampi.environments.backends.players import WAITING_KEY, Players
from galampi.environments.backends.single_env import close_environment
from galampi.environments.make_env import make_vector_environment
from galampi.environments.nan_check import InvalidResultError, NotFiniteError
from galampi.environments.observe_task import FINAL_KEYS
from galampi.environments.seeding import create_seeded, seed_after_failure
from galampi.environments.simulators import Simulators, Step, blank_step, spaces_of_policy
from galampi.environments.spaces.action_masks import LATE_MASK, MASK_KEY, MaskSource
from galampi.environments.spaces.observation_encoding import check_num_rows
from galampi.environments.watchdog import CONSTRUCTOR, IDLE, RESET, STEP, Activity, Failure, Watchdog
from galampi.environments.wrapper_chain import describe_layers, layers, read_statistics, write_job_env_steps
from galampi.errors import USER_CODE_ERRORS, UserError
from galampi.job import EnvironmentSettings
from galampi.job.user_modules import describe_error

_STATISTICS = "episode_start_times", "episode_returns", "episode_lengths", "prev_dones"


class BatchedSimulators(Simulators):
    """The simulators of one vector environment. After an exception the whole environment is created again."""

    def __init__(
        self,
        environment: EnvironmentSettings,
        first_number: int,
        seed: int,
        num_threads: int,
        activity: Activity | None = None,
    ) -> None:
        """Create the environment; raise UserError if that fails, or it does not fit the settings.

        A worker passes a shared `activity`, which its rank's watchdog polls.
        """
        environment = environment.for_simulator(first_number)
        self._settings, self._first_number, self._num_threads = environment, first_number, num_threads
        self._seed, self._job_env_steps, self._num_failures = seed, 0, 0
        last_number = first_number + environment.num_envs - 1
        self._place = place = f"{environment.title}, simulators {first_number} to {last_number}"
        self._activity = activity or Activity()
        self._activity.episode += 1  # Counts the episodes of simulator 0; failures name that simulator.
        if activity is None:
            self.watchdog = Watchdog([self._activity], lambda *_: place, environment.step_timeout_s)
        self._create(seed)
        env = self._env
        spaces = spaces_of_policy(environment, env.single_observation_space, env.single_action_space)
        super().__init__(environment, spaces, environment.num_envs)
        mode = env.metadata.get("autoreset_mode", AutoresetMode.NEXT_STEP)
        try:
            self._mode = AutoresetMode(mode)
        except ValueError:
            raise self._fault(f"metadata['autoreset_mode'] is {mode!r}; must be an AutoresetMode") from None
        # Ask only the outermost wrapper: on a partial reset, a wrapper may clear its state for all simulators.
        self._supports_reset_mask = (
            self._mode is AutoresetMode.DISABLED
            or isinstance(env, SyncVectorEnv | AsyncVectorEnv)
            or getattr(env, "supports_reset_mask", False)
        )
        kind = type(env.unwrapped)
        name = f"envpool {version('envpool')}" if kind is EnvPool else f"{kind.__module__}.{kind.__qualname__}"
        self.description |= {"vector": name, "autoreset_mode": self._mode.value, **describe_layers(env)}
        self._is_broken = self._has_masks = False
        self._observations = np.zeros((self.num_envs, *self.encoding.shape), self.encoding.dtype)
        # The next step resets simulators with `_has_ended`; `_is_cut` marks episodes that galampi itself ended.
        self._has_ended = self._is_cut = self._no_flags
        self._inactive: list[int] = []

    def cut_first_episodes(self, lengths: np.ndarray) -> None:
        """Truncate the first episodes after `lengths` [B] steps, if the environment can reset single simulators."""
        if self._supports_reset_mask:
            super().cut_first_episodes(lengths)

    def read_statistics(self) -> dict[str, bytes]:
        """Return the statistics of the first simulator's wrappers."""
        return read_statistics(self._env)

    def deactivate(self, index: int) -> None:
        """Give a simulator fixed actions from now on; a vector environment cannot skip it.

        Its steps may draw from a shared generator, so an evaluation and `verify` must give it the same actions.
        """
        self._inactive.append(index)

    def set_job_env_steps(self, env_steps: int) -> None:
        """Set the attribute `job_env_steps` of the environment and the wrappers that have it."""
        self._job_env_steps = env_steps
        write_job_env_steps(self._env, env_steps)

    def close(self) -> None:
        """Close the environment; an exception is only logged."""
        if self.watchdog is not None:
            self.watchdog.stop()
        if not self._is_broken:
            close_environment(self._env, self._activity, f"the simulators of {self._settings.id}")

    def _create(self, seed: int) -> None:
        self._activity.call = CONSTRUCTOR
        try:
            arguments = self._settings, self._first_number, self._num_threads
            self._env = env = create_seeded(make_vector_environment, seed, *arguments)
        finally:
            self._activity.call = IDLE
        self._masks = MaskSource(self._settings, env, env.single_observation_space, env.single_action_space)
        self.set_job_env_steps(self._job_env_steps)

    def _start(self) -> Step:
        return self._call(self._reset_all, self._seed, "its reset raises ")

    def _advance(self, actions: np.ndarray) -> Step:
        self._activity.step += 1
        self._activity.call = STEP
        return self._call(self._step_environment, actions)

    def _call(self, method: Callable[[Any], Step], argument: Any, subject: str = "") -> Step:
        """Return the result of a reset or step; create and reset the environment instead if it has failed."""
        try:
            if self._is_broken:
                seed = seed_after_failure(self._seed, self._num_failures)
                self._create(seed)
                return self._reset_all(seed)
            return method(argument)
        except NotFiniteError as error:
            return self._fail(error)
        except InvalidResultError as error:
            raise self._fault(str(error)) from None
        except USER_CODE_ERRORS as error:
            return self._fail(error, subject)
        finally:
            self._activity.call = IDLE

    def _end_episode(self, index: int) -> None:
        is_index = np.arange(self.num_envs) == index
        self._has_ended, self._is_cut = self._has_ended | is_index, self._is_cut | is_index

    def _reset_all(self, seed: int) -> Step:
        self._activity.call = RESET
        if isinstance(games := self._env.unwrapped, Players):
            games.reports_infos = bool(self.info_keys)
        observed, info = check_result("reset", self._env.reset(seed=seed))
        has_masks = self._has_masks or not self._masks.is_info or MASK_KEY in info
        self._has_masks = bool(has_masks and self.actuation.num_choices)
        self._observations, masks = self._read(observed, info, self._no_flags)
        self._is_broken = False
        self._has_ended = self._is_cut = self._no_flags
        return blank_step(self._observations, masks)._replace(raw=self._split(observed, info))

    def _split(self, observed: Any, info: Mapping[Any, Any]) -> list[tuple[Any, Mapping[Any, Any]]]:
        """Return `Step.raw`, if it is wanted."""
        if not self.reports_raw:
            return []
        size, games, observed = self.num_envs, self._env.unwrapped, deepcopy(observed)
        infos = games.infos if isinstance(games, Players) else [_pick_row(info, i, size) for i in range(size)]
        return [(_pick_row(observed, i, size), _last_info(own)) for i, own in enumerate(infos)]

    def _step_environment(self, actions: np.ndarray) -> Step:
        if self._inactive:
            actions = actions.copy()
            actions[self._inactive] = self.actuation.examples(self.num_envs, self.masks)[self._inactive]
        observed, rewards, terminated, truncated, info = check_result("step", self._env.step(self.actuation(actions)))
        terminated = read_flags("terminated", check_num_rows("terminated", terminated, self.num_envs))
        truncated = read_flags("truncated", check_num_rows("truncated", truncated, self.num_envs))
        unused = self._no_flags if self._mode is AutoresetMode.SAME_STEP else terminated
        if WAITING_KEY in info:
            unused = unused | (info[WAITING_KEY] & ~truncated)
        rewards = read_rewards(check_num_rows("the reward", rewards, self.num_envs))
        self._observations, masks = self._read(observed, info, unused)
        step = Step(
            self._observations,
            rewards,
            terminated,
            truncated,
            self._no_flags,
            masks,
            raw=self._split(observed, info),
            waiting=info.get(WAITING_KEY),
            infos=self._read_infos(_last_info(_pick_row(info, i, self.num_envs)) for i in range(self.num_envs)),
        )
        is_done = step.terminated | step.truncated
        return self._switch_episodes(step, is_done, info) if np.count_nonzero(is_done | self._has_ended) else step

    def _switch_episodes(self, step: Step, is_done: np.ndarray, info: Mapping[Any, Any]) -> Step:
        """Complete a step in which episodes end or begin; this changes the arrays of `step`."""
        begins, ends = self._has_ended, is_done & ~self._has_ended
        infos = {i: _pick_row(info, i, self.num_envs) for i in np.flatnonzero(ends).tolist()}
        last_observations = {i: self._last_observation(step, i, row) for i, row in infos.items()}
        self._reset_some(self._is_cut | ends if self._mode is AutoresetMode.DISABLED else self._is_cut, step)
        step.rewards[begins] = 0
        resets_next = self._mode is AutoresetMode.NEXT_STEP
        self._has_ended, self._is_cut = ends if resets_next else self._no_flags, self._no_flags
        self._activity.episode += int(ends[0])
        return step._replace(
            terminated=step.terminated & ends,
            truncated=step.truncated & ends,
            numbers={i: read_info_numbers(_last_info(row)) for i, row in infos.items()},
            last_observations={} if resets_next else last_observations,
        )

    def _last_observation(self, step: Step, index: int, info: Mapping[Any, Any]) -> np.ndarray:
        """Return the last observation of an episode that has ended; `info` belongs to this one simulator."""
        key = next((key for key in FINAL_KEYS if info.get(key) is not None), FINAL_KEYS[0])
        final, is_same_step = info.get(key), self._mode is AutoresetMode.SAME_STEP
        if final is None:
            # The value of a terminal state is 0, whatever its observation.
            if is_same_step and not step.terminated[index]:
                raise InvalidResultError(
                    "an episode is truncated without info['final_obs']; SAME_STEP autoreset must give it"
                )
            return np.array(step.observations[index])
        if not is_same_step:
            raise InvalidResultError(f"the info has {key!r}; metadata['autoreset_mode'] must then be SAME_STEP")
        try:
            return np.array(self.encoding(final))
        except InvalidResultError as error:
            if isinstance(error, NotFiniteError) and step.terminated[index]:
                return np.array(step.observations[index])
            raise error.about(f"info[{key!r}]") from None

    def _reset_some(self, resets: np.ndarray, step: Step) -> None:
        """Reset the simulators where `resets` [B], and write their observations and masks into `step`."""
        if np.count_nonzero(resets):
            observed, info = check_result("reset", _reset_partly(self._env, resets))
            observations, masks = self._read(observed, info, ~resets)
            step.observations[resets] = observations[resets]
            if step.masks is not None and masks is not None:
                step.masks[resets] = masks[resets]

    def _encode(self, observed: Any, unused: np.ndarray) -> np.ndarray:
        """Return encoded observations. Where `unused` [B], as in terminal states, they need not be finite."""
        try:
            with suppress(NotFiniteError):
                return self.encoding.stacked(observed, self.num_envs)
            observations = self._observations.copy()
            for i in np.flatnonzero(~unused).tolist():
                observations[i] = self.encoding(_pick_row(observed, i, self.num_envs))
        except InvalidResultError as error:
            raise error.about("the observation") from None
        return observations

    def _read(self, observed: Any, info: Mapping[Any, Any], unused: np.ndarray) -> tuple[np.ndarray, np.ndarray | None]:
        """Return encoded observations [B, ...] and masks [B, n], in new arrays: environments may reuse theirs."""
        observations = self._encode(observed, unused)
        given = self._masks.find(observed, info)
        if not self._has_masks:
            if given is not None and self.actuation.num_choices:
                raise InvalidResultError(LATE_MASK)
            return observations, None
        masks = np.ones((self.num_envs, self.actuation.num_choices), np.bool_)
        if given is None:
            return observations, masks
        is_partial = not self._settings.action_mask and "_action_mask" in info
        rows = np.flatnonzero(info["_action_mask"]) if is_partial else range(self.num_envs)
        is_array = isinstance(given, np.ndarray) and given.shape == masks.shape and given.dtype.kind in "biuf"
        if is_array and not self.actuation.is_nested:
            masks[rows] = given[rows]
        else:
            for part in given if isinstance(given, tuple) else (given,):
                if not (self.actuation.is_nested and isinstance(part, Mapping | tuple | None)):
                    check_num_rows("the action mask", part, self.num_envs)
            for i in map(int, rows):
                masks[i] = self.actuation.read_mask(_pick_row(given, i, self.num_envs))
        return observations, masks

    def _fail(self, error: Exception | SystemExit, subject: str = "") -> Step:
        """Report one failure, and truncate all episodes; their returns are not recorded."""
        self._num_failures += 1
        self._is_broken = True
        with suppress(*USER_CODE_ERRORS):
            self._env.close()
        line, text = f"{self._place}: {subject}{describe_error(error)}", "".join(traceback.format_exception(error))
        failure = Failure(0, self._activity.episode, line, text)
        self._activity.episode += 1
        step = blank_step(self._observations, self.masks)
        return step._replace(truncated=~self._no_flags, failures=[failure], failed=range(self.num_envs), raw=self.raw)

    def _fault(self, text: str) -> UserError:
        return UserError(f"{self._place}: {text}")


def _reset_partly(env: Any, mask: np.ndarray) -> Any:
    """Reset the simulators where `mask` [B], and keep the running statistics of the others.

    In gymnasium 1.4, `SyncVectorEnv` removes the mask from the options before `RecordEpisodeStatistics` reads it.
    """
    recorders = [layer for layer in layers(env) if isinstance(layer, RecordEpisodeStatistics)]
    before = [(layer, name, getattr(layer, name).copy()) for layer in recorders for name in _STATISTICS]
    result = env.reset(options={"reset_mask": mask.copy()})
    for layer, name, values in before:
        getattr(layer, name)[~mask] = values[~mask]
    return result


def _pick_row(batch: Any, index: int, num_envs: int) -> Any:
    """Return one simulator's part of a batched info or observation; None if the value is not batched.

    In gymnasium's infos, `_key` [B] says which simulators have `key`.
    """
    if isinstance(batch, Mapping):
        presence_keys = {f"_{key}" for key in batch}
        return {
            key: _pick_row(part, index, num_envs)
            for key, part in batch.items()
            if key not in presence_keys and (f"_{key}" not in batch or batch[f"_{key}"][index])
        }
    if isinstance(batch, tuple):
        return tuple(_pick_row(part, index, num_envs) for part in batch)
    try:
        rows = batch if isinstance(batch, list) else np.asarray(batch)
        return rows[index] if len(rows) == num_envs else None
    except Exception:  # A user's package may raise anything.
        return None


def _last_info(info: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return the last info of an episode that has ended.

    With `final_info`, the other keys describe the next episode, except `episode` from `RecordEpisodeStatistics`.
    """
    final, info = info.get("final_info"), {key: value for key, value in info.items() if key != WAITING_KEY}
    return {"episode": info.get("episode"), **final} if isinstance(final, Mapping) else info
