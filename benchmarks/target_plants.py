"""The industrial plants of target-gym 0.6.1 as gymnasium environments, with their tuned PIDs."""

import json
import os
import sys
import warnings
from collections.abc import Callable
from functools import cache
from importlib.resources import files
from typing import Any, NamedTuple
from unittest.mock import Mock

import gymnasium as gym
import numpy as np

NAMES = (
    *("cstr", "first_order", "four_tank", "ph_neutralization", "distillation", "boiler_drum", "wind_turbine"),
    *("battery", "cement_kiln", "hvac", "plane", "plane_sine", "plane3d_heading"),
)


class _Compiled(NamedTuple):
    reset: Callable[[int], Any]
    step: Callable[[int, Any, np.ndarray], Any]
    num_observed: int
    num_actions: int
    num_steps: int  # Length of the episodes on which the authors score.


@cache
def _find(name: str) -> Any:
    os.environ.setdefault("PYGAME_HIDE_SUPPORT_PROMPT", "1")
    os.environ.setdefault("XLA_FLAGS", "--xla_cpu_multi_thread_eigen=false intra_op_parallelism_threads=1")
    sys.modules.setdefault("moviepy.video.io.ImageSequenceClip", Mock())  # Only videos need it.
    with warnings.catch_warnings(action="ignore"):
        from target_gym.registry import REGISTRY
    return REGISTRY[name]


@cache
def _compile(name: str) -> _Compiled:
    env, parameters = _find(name).make_env(), _find(name).make_test_params()
    import jax

    def step(seed: int, state: Any, action: np.ndarray) -> Any:
        observation, state, reward, has_ended, _ = env.step_env(jax.random.PRNGKey(seed), state, action, parameters)
        return state, jax.numpy.hstack([observation, reward, has_ended])

    return _Compiled(
        jax.jit(lambda seed: env.reset_env(jax.random.PRNGKey(seed), parameters)),
        jax.jit(step),
        env.observation_space(parameters).shape[0],
        env.action_space(parameters).shape[0],
        int(parameters.max_steps_in_episode),
    )


def published_gap(name: str) -> float:
    """Return the mean return of the authors' MPC minus that of their PID, on ten episodes of their own."""
    _find(name)
    table = json.loads((files("target_gym") / "data/baseline_returns.json").read_text())
    row = table.get("environments", table)[name]
    return float(np.mean(row["mpc_returns"]) - np.mean(row["pid_returns"]))


class Plant(gym.Env[np.ndarray, np.ndarray]):
    """One plant. The info of a reset names it, for the PID."""

    def __init__(self, name: str) -> None:
        self._name, self._plant = name, _compile(name)
        self.observation_space = gym.spaces.Box(-np.inf, np.inf, (self._plant.num_observed,))
        self.action_space = gym.spaces.Box(-1, 1, (self._plant.num_actions,))

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Draw a first state and set points."""
        super().reset(seed=seed)
        self._seed, self._num_left = int(self.np_random.integers(2**31)), self._plant.num_steps
        observation, self._state = self._plant.reset(self._seed)
        return np.array(observation, np.float32), {"plant": self._name}

    def step(self, action: np.ndarray) -> tuple[Any, ...]:
        """Take a step. target-gym reports its time limit as a termination, and here it is a truncation."""
        self._state, results = self._plant.step(self._seed, self._state, np.asarray(action, np.float32))
        self._num_left -= 1
        row, is_last = np.array(results, np.float32), self._num_left <= 0
        return row[:-2], float(row[-2]), bool(row[-1]) and not is_last, is_last, {}


class Pid:
    """The tuned PID of the plant."""

    _act: Any = None

    def __call__(self, observation: np.ndarray, info: dict[str, Any]) -> np.ndarray:
        """Return the action."""
        if self._act is None:
            (pid := _find(info["plant"]).make_pid()).reset()
            self._act = pid if callable(pid) else pid.step
        return np.array(self._act(observation), np.float32, ndmin=1)
