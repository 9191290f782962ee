"""`environment.observe_task`: the observation becomes a Dict with the index of the task under the key `task`."""

from collections.abc import Mapping
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.errors import UserError

TASK_KEY = "task"
FINAL_KEYS = "final_obs", "final_observation", "terminal_observation"
"""Keys of an episode's last observation in the info: of gymnasium, of its versions before 1.0, and of gym."""


def space_with_task(space: gym.Space[Any], num_tasks: int) -> gym.spaces.Dict:
    """Return a Dict space with the further key `task`. Any other space gets the key `observation` beside it."""
    parts = space.spaces if isinstance(space, gym.spaces.Dict) else {"observation": space}
    if TASK_KEY in parts:
        raise UserError(f"environment.observe_task is true, but the observation already has a key {TASK_KEY!r}")
    return gym.spaces.Dict([*parts.items(), (TASK_KEY, gym.spaces.Discrete(num_tasks))])  # A list is not sorted.


def with_task(observation: Any, task: Any) -> dict[Any, Any]:
    """Return an observation of `space_with_task`, or a batch of them."""
    return {**(observation if isinstance(observation, Mapping) else {"observation": observation}), TASK_KEY: task}


def observe_task(env: Any, task: int, num_tasks: int) -> Any:
    """Wrap an environment or a vector environment."""
    if isinstance(env, gym.vector.VectorEnv):
        return _ObserveTaskInBatch(env, task, num_tasks)
    space = space_with_task(env.observation_space, num_tasks)
    return gym.wrappers.TransformObservation(env, lambda observation: with_task(observation, task), space)


class _ObserveTaskInBatch(gym.vector.VectorWrapper):
    def __init__(self, env: Any, task: int, num_tasks: int) -> None:
        super().__init__(env)
        self._tasks = np.full(env.num_envs, task)
        self.single_observation_space = space_with_task(env.single_observation_space, num_tasks)

    def reset(self, **arguments: Any) -> Any:
        observations, info = self.env.reset(**arguments)
        return with_task(observations, self._tasks), info

    def step(self, actions: Any) -> Any:
        observations, *results, info = self.env.step(actions)
        finals = {key: self._add_to_finals(info[key]) for key in FINAL_KEYS if info.get(key) is not None}
        return with_task(observations, self._tasks), *results, {**info, **finals}

    def _add_to_finals(self, finals: Any) -> Any:
        if isinstance(finals, Mapping | tuple):
            return with_task(finals, self._tasks)
        return [None if each is None else with_task(each, self._tasks[0]) for each in finals]
