"""Tasks of envpool, an optional package of simulators in C++, as gymnasium vector environments.

Procgen needs Qt 5.
"""

import warnings
from collections.abc import Mapping
from typing import Any

import numpy as np
from gymnasium.envs.registration import EnvSpec
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space

from galampi.errors import UserError, import_extra
from galampi.job import did_you_mean
from galampi.job.user_modules import explain_user_errors

PREFIX = "envpool/"
"""Start of an `environment.id` that names a task of envpool."""
_NO_TIME_LIMIT = 2**31 - 1
_BOOKKEEPING_KEYS = ("env_id", "players", "elapsed_step")


def find_task(environment_id: str) -> EnvSpec:
    """Return the specification of `envpool/TASK`; raise UserError if envpool or the task is missing or unsupported."""
    subject, task = f"environment.id is {environment_id!r}", environment_id.removeprefix(PREFIX)
    envpool = import_extra("envpool", "envpool", f"{subject}, which")
    if task not in envpool.list_all_envs():
        near = did_you_mean(environment_id, [PREFIX + each for each in envpool.list_all_envs()])
        raise UserError(f"{subject}; envpool has no such task{near}")
    with explain_user_errors(f"{subject}, which cannot be made:"):
        config = envpool.make_spec(task).config
    if config.max_num_players != 1:
        raise UserError(f"{subject}, which has {config.max_num_players} agents; must have 1")
    limit = None if config.max_episode_steps == _NO_TIME_LIMIT else config.max_episode_steps
    create: Any = EnvPool
    return EnvSpec("envpool", vector_entry_point=create, max_episode_steps=limit, kwargs={"task": task})


class EnvPool(VectorEnv[Any, Any, Any]):
    """A task of envpool that follows gymnasium's API.

    envpool's own class ignores the seed of `reset`, returns only some rows after a reset with a mask, and exposes the
    spaces of one simulator instead of the batched spaces. Some tasks ignore `max_episode_steps`.
    """

    supports_reset_mask = True

    def __init__(self, task: str, num_envs: int, **options: Any) -> None:
        self._envpool = import_extra("envpool", "envpool")
        # With a smaller batch_size envpool would return whichever simulators are ready.
        self._task, self._options = task, dict(num_envs=num_envs, batch_size=num_envs, **options)
        self._pool: Any = None
        self._max_steps = options.get("max_episode_steps", _NO_TIME_LIMIT)
        self._is_overdue = np.zeros(num_envs, np.bool_)
        self.num_envs, self.metadata = num_envs, {"autoreset_mode": AutoresetMode.NEXT_STEP}
        spec = self._envpool.make_spec(task, **self._options)
        with warnings.catch_warnings(action="ignore"):  # envpool gives float64 bounds to spaces of float32.
            self.single_observation_space = spec.gymnasium_observation_space
            self.single_action_space = spec.gymnasium_action_space
        self.observation_space = batch_space(self.single_observation_space, num_envs)
        self.action_space = batch_space(self.single_action_space, num_envs)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        """Reset the simulators of `options["reset_mask"]`, or all; the other rows of the result are arbitrary.

        With a seed, all simulators are created again, simulator i with seed + i.
        """
        mask = (options or {}).get("reset_mask", np.ones(self.num_envs, np.bool_))
        with warnings.catch_warnings(action="ignore"):  # The pool creates its spaces at the first reset.
            if seed is not None or self._pool is None:
                self._pool = self._envpool.make_gymnasium(self._task, seed=seed or 0, **self._options)
            observations, info = self._pool.reset(np.flatnonzero(mask))
        self._is_overdue &= ~mask
        rows = np.cumsum(mask) - 1
        return _take_rows(observations, rows), _take_rows(_drop_bookkeeping(info), rows)

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        """Step all simulators; truncate those that the task has left running at the time limit, and reset them next."""
        observations, rewards, terminated, truncated, info = self._pool.step(actions)
        is_overdue, info = info["elapsed_step"] >= self._max_steps, _drop_bookkeeping(info)
        if np.count_nonzero(begins := self._is_overdue.copy()):
            observations, info = _replace_rows((observations, info), self.reset(options={"reset_mask": begins}), begins)
            rewards[begins] = terminated[begins] = truncated[begins] = is_overdue[begins] = 0
        self._is_overdue = is_overdue & ~terminated & ~truncated
        return observations, rewards, terminated, truncated | self._is_overdue, info

    def close_extras(self, **kwargs: Any) -> None:
        """End the threads, which envpool does when its object is deleted."""
        self._pool = None


def _drop_bookkeeping(info: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in info.items() if key not in _BOOKKEEPING_KEYS}


def _take_rows(batch: Any, rows: np.ndarray) -> Any:
    return {key: _take_rows(part, rows) for key, part in batch.items()} if isinstance(batch, Mapping) else batch[rows]


def _replace_rows(batch: Any, new: Any, rows: np.ndarray) -> Any:
    if isinstance(batch, tuple):
        return tuple(_replace_rows(*parts, rows) for parts in zip(batch, new, strict=True))
    if isinstance(batch, Mapping):
        return {key: _replace_rows(part, new[key], rows) for key, part in batch.items()}
    return np.where(rows.reshape(-1, *[1] * (batch.ndim - 1)), new, batch)
