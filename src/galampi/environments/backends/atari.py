"""The default Atari simulators: ale-py's vector environment, which steps and preprocesses games in C++ threads.

Games with `environment.kwargs` or `environment.wrappers` run as single environments instead; see `atari_wrapper`.
"""

from typing import Any

import gymnasium as gym
import numpy as np
from ale_py.vector_env import AtariVectorEnv

from galampi.environments.backends.atari_wrapper import max_episode_frames
from galampi.environments.simulators import Simulators, Step
from galampi.job import EnvironmentSettings

ATARI_BYTES = 2 << 20
"""Memory of one emulator, with its frames."""


def is_plain_atari(environment: EnvironmentSettings) -> bool:
    """Return whether the environment is an Atari game without kwargs and wrappers, which `AtariGames` can run."""
    return environment.is_atari and not (environment.kwargs or environment.wrappers or environment.observe_task)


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
