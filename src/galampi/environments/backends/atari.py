"""Atari games, and the rule for a lost life.

By default, games run in ale-py's vector environment, which steps and preprocesses them in C++ threads. That accepts
neither `environment.kwargs` nor wrappers, so such games run as single environments, which `AtariWrapper` preprocesses.

A lost life never resets the game, and episodic returns are sums over all lives. With `learner.end_return_on_life_loss`
the learner treats the step as terminal: it does not bootstrap across it, and a recurrent policy resets its hidden
state. Evaluations press FIRE after a lost life, because a deterministic policy may never do so, and Breakout waits.
"""

from collections import deque
from contextlib import closing
from typing import Any, Literal

import ale_py  # The import registers the games with gymnasium.
import gymnasium as gym
import numpy as np
from ale_py.vector_env import AtariVectorEnv

from galampi.environments.simulators import Simulators, Step
from galampi.job import EnvironmentSettings

ATARI_BYTES = 2 << 20
"""Memory of one emulator, with its frames."""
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


def is_plain_atari(environment: EnvironmentSettings) -> bool:
    """Return whether the environment is an Atari game without kwargs and wrappers, which `AtariGames` can run."""
    return environment.is_atari and not (environment.kwargs or environment.wrappers or environment.observe_task)


def life_loss_ends_return(environment: EnvironmentSettings, setting: bool | Literal["auto"]) -> bool:
    """Return whether a lost life of an Atari game is terminal for the learner; `auto`: unless the preset is machado."""
    wanted = environment.preset != "machado" if setting == "auto" else setting
    return wanted and environment.is_atari


def find_fire_action(environment: EnvironmentSettings, action_space: gym.Space[Any]) -> int | None:
    """Return the FIRE action for evaluations; None if it is disabled or missing, or a wrapper changes the actions."""
    if not (environment.is_atari and environment.presses_fire):
        return None
    with closing(gym.make(environment.id, full_action_space=environment.full_action_space)) as game:
        meanings: list[str] = game.unwrapped.get_action_meanings()  # type: ignore[attr-defined]
        has_same_actions = game.action_space == action_space
    return meanings.index("FIRE") if has_same_actions and "FIRE" in meanings else None


class AtariGames(Simulators):
    """Atari games in the threads of ale-py's vector environment.

    Attributes:
        games: The vector environment.
    """

    def __init__(self, environment: EnvironmentSettings, seed: int, num_threads: int, **overrides: Any) -> None:
        """Create the games; `overrides` replace arguments of ale-py's vector environment."""
        settings: dict[str, Any] = {
            "max_num_frames_per_episode": max_episode_frames(environment),
            "repeat_action_probability": environment.repeat_action_probability,
            "full_action_space": environment.full_action_space,
            "frameskip": environment.frame_skip,
            "noop_max": environment.max_noops,
            "num_threads": num_threads,
            "img_height": environment.image_size,
            "img_width": environment.image_size,
            "grayscale": environment.grayscale,
            "stack_num": environment.frame_stack,
            "maxpool": True,
            "use_fire_reset": environment.presses_fire,
            "autoreset_mode": "NextStep",
            # Either flag would reset the whole game after a lost life; see `life_loss_ends_return`.
            "episodic_life": False,
            "life_loss_info": False,
            "reward_clipping": False,  # The learner clips rewards.
        } | overrides
        game = gym.spec(environment.id.rpartition(":")[2]).kwargs["game"]
        self.games = AtariVectorEnv(game, environment.num_envs, **settings)
        self._seed, self._repeats_first = seed, environment.frame_padding == "first"
        # Number of frames of zeros with which ale-py begins each next observation.
        self._num_missing = np.zeros(environment.num_envs, int)
        spaces = self.games.single_observation_space, self.games.single_action_space
        super().__init__(environment, spaces, environment.num_envs)
        self.description = {"vector": "ale_py.vector_env.AtariVectorEnv"}
        self.description |= {key: int(value) if isinstance(value, bool) else value for key, value in settings.items()}

    def _start(self) -> Step:
        observations, info = self.games.reset(seed=self._seed)
        self._num_missing[:] = observations.shape[1] - 1
        return self._read(observations, np.zeros(self.num_envs), self._no_flags, self._no_flags, info)

    def _advance(self, actions: np.ndarray) -> Step:
        return self._read(*self.games.step(actions))

    def _read(
        self, observations: np.ndarray, rewards: np.ndarray, terminated: np.ndarray, truncated: np.ndarray, info: Any
    ) -> Step:
        has_ended = terminated | truncated
        if self._repeats_first:
            for stack, num_missing in zip(observations, self._num_missing.tolist(), strict=True):
                if num_missing > 0:
                    stack[:num_missing] = stack[num_missing]
            self._num_missing = np.where(has_ended, observations.shape[1], self._num_missing) - 1
        life_lost = self._find_lost_lives(info["lives"], has_ended)
        return Step(self.encoding.batch(observations), rewards.astype(np.float32), terminated, truncated, life_lost)

    def close(self) -> None:
        """End the games and their threads."""
        self.games.close()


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
