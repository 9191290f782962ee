"""Atari preprocessing as a gymnasium wrapper, for games with `environment.kwargs` or `environment.wrappers`.

The default simulators in `atari` accept neither wrappers nor arguments such as mode and difficulty. This wrapper
preprocesses frames in the same way.
"""

from collections import deque
from typing import Any

import ale_py
import gymnasium as gym
import numpy as np

from galampi.job import EnvironmentSettings

RESERVED_KWARGS = {
    "frameskip": "environment.frame_skip",
    "repeat_action_probability": "environment.repeat_action_probability",
    "full_action_space": "environment.full_action_space",
    "max_num_frames_per_episode": "environment.max_episode_frames",
    "obs_type": "environment.grayscale",
}
"""Arguments of ale-py that `environment.kwargs` must not set, each with the setting to use instead."""


def max_episode_frames(environment: EnvironmentSettings) -> int:
    """Return the frame limit of a game: the stricter of `max_episode_frames` and `max_episode_steps`."""
    max_steps = environment.max_episode_steps or environment.max_episode_frames
    return min(environment.max_episode_frames, max_steps * environment.frame_skip)


class AtariWrapper(gym.Wrapper[np.ndarray, Any, np.ndarray, Any]):
    """Skips frames, takes the pixel-wise maximum of the last two, resizes it, and stacks the newest images.

    A game begins with FIRE, if it has that button and `environment.press_fire` allows it, and a random number of
    no-ops; FIRE counts as one of them, as in ale-py's vector environment.
    """

    def __init__(self, game: gym.Env[Any, Any], environment: EnvironmentSettings) -> None:
        super().__init__(game)
        self._ale: ale_py.ALEInterface = game.unwrapped.ale  # type: ignore[attr-defined]
        self._settings = environment
        self._max_frames = max_episode_frames(environment)
        meanings: list[str] = game.unwrapped.get_action_meanings()  # type: ignore[attr-defined]
        self._fire = meanings.index("FIRE") if environment.presses_fire and "FIRE" in meanings else None
        side = environment.image_size
        shape = (side, side) if environment.grayscale else (side, side, 3)
        self._frames: deque[np.ndarray] = deque(maxlen=environment.frame_stack)
        self._num_frames = 0
        self.observation_space = gym.spaces.Box(0, 255, (environment.frame_stack, *shape), np.uint8)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[np.ndarray, Any]:
        """Start a game."""
        _, info = self.env.reset(seed=seed, options=options)
        if self._fire is not None:
            self.env.step(self._fire)
        if self._settings.max_noops:
            num_noops = self.unwrapped.np_random.integers(self._settings.max_noops) - (self._fire is not None)
            for _ in range(num_noops):
                self.env.step(0)
        self._num_frames = 0
        first = self._resize(self._screen())
        padding = first if self._settings.frame_padding == "first" else np.zeros_like(first)
        self._frames.extend([padding] * (self._settings.frame_stack - 1))
        self._frames.append(first)
        return np.stack(self._frames), {**info, "lives": self._ale.lives()}

    def step(self, action: Any) -> tuple[np.ndarray, float, bool, bool, Any]:
        """Repeat an action for several frames."""
        total, terminated = 0.0, False
        screens: deque[np.ndarray] = deque(maxlen=2)
        for frame in range(self._settings.frame_skip):
            _, reward, terminated, _, info = self.env.step(action)
            total += float(reward)
            self._num_frames += 1
            if terminated or frame >= self._settings.frame_skip - 2:
                screens.append(self._screen())
            if terminated:
                break
        self._frames.append(self._resize(np.maximum(screens[0], screens[-1])))
        truncated = not terminated and self._num_frames >= self._max_frames
        return np.stack(self._frames), total, terminated, truncated, {**info, "lives": self._ale.lives()}

    def _screen(self) -> np.ndarray:
        screen: np.ndarray = self._ale.getScreenGrayscale() if self._settings.grayscale else self._ale.getScreenRGB()
        return screen

    def _resize(self, screen: np.ndarray) -> np.ndarray:
        """Return the resized screen; each pixel is the mean of its area."""
        side = self._settings.image_size
        rows = _resize_first_axis(screen.astype(np.float64), side)
        resized: np.ndarray = np.rint(_resize_first_axis(rows.swapaxes(0, 1), side).swapaxes(0, 1)).astype(np.uint8)
        return resized


def _resize_first_axis(values: np.ndarray, new_size: int) -> np.ndarray:
    """Return means [new_size, ...] over equal intervals of the first axis of values [size, ...]."""
    size = len(values)
    edges = np.arange(new_size + 1) * size / new_size
    before = np.minimum(edges.astype(np.int64), size - 1)
    part = (edges - before).reshape(-1, *[1] * (values.ndim - 1))
    sums = values.cumsum(axis=0) - values
    means: np.ndarray = np.diff(sums[before] + part * values[before], axis=0) * (new_size / size)
    return means
