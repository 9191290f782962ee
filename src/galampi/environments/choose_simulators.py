"""Creates the simulators of a rank, in the fastest way for their environment."""

import logging
import random
import time
from collections.abc import Iterable
from contextlib import closing
from typing import Any, Literal

import numpy as np
import torch
from ale_py.vector_env import AtariVectorEnv
from gymnasium.envs.classic_control.cartpole import CartPoleVectorEnv
from gymnasium.utils import seeding

from galampi.environments.atari import max_episode_frames
from galampi.environments.batched import BatchedSimulators
from galampi.environments.make_env import find_spec, is_batched
from galampi.environments.vector import SerialSimulators, Simulators, Step
from galampi.environments.workers import ParallelSimulators
from galampi.errors import UserError
from galampi.job import Environment
from galampi.runtime.memory import require_memory

log = logging.getLogger(__name__)

ATARI_BYTES = 2 << 20
"""Memory of one emulator, with its frames."""
MAX_SEED = 2**31 - 1
"""Largest seed: those of the emulator are 32-bit integers."""
_SLOW_STEP_S = 1e-3
"""Simulators whose step takes longer run in several processes; a message between processes takes a tenth of it."""
_SLOW_RESET_S = 0.1
"""Simulators whose reset takes longer run in several processes; most episodes have a hundred steps or more."""
_NUM_TIMED_STEPS = 5


class AtariGames(Simulators):
    """Atari games in the threads of ale-py's vector environment.

    Attributes:
        games: The vector environment.
    """

    def __init__(
        self, environment: Environment, seed: int, num_threads: int, *, life_ends_return: bool = False, **changes: Any
    ) -> None:
        """Create the games; `changes` are other arguments of ale-py's vector environment than those of a job."""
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
            "use_fire_reset": True,
            "autoreset_mode": "NextStep",
            # Both flags for lives would reset the whole game when a life is lost. The learner clips rewards.
            "episodic_life": False,
            "life_loss_info": False,
            "reward_clipping": False,
        } | changes
        self.games = AtariVectorEnv(find_spec(environment.id).kwargs["game"], environment.num_envs, **settings)
        self._seed = seed
        spaces = self.games.single_observation_space, self.games.single_action_space
        super().__init__(environment, spaces, environment.num_envs, life_ends_return=life_ends_return)
        self.description = {"vector": "ale_py.vector_env.AtariVectorEnv"}
        self.description |= {key: int(value) if isinstance(value, bool) else value for key, value in settings.items()}

    def _start(self) -> Step:
        observations, info = self.games.reset(seed=self._seed)
        return self._read(observations, np.zeros(self.num_envs), self._no_flags, self._no_flags, info)

    def _advance(self, actions: np.ndarray) -> Step:
        return self._read(*self.games.step(actions))

    def _read(
        self, observations: np.ndarray, rewards: np.ndarray, terminated: np.ndarray, truncated: np.ndarray, info: Any
    ) -> Step:
        life_lost = self._find_lost_lives(info["lives"], terminated | truncated)
        return Step(self.encoding.batch(observations), rewards.astype(np.float32), terminated, truncated, life_lost)

    def close(self) -> None:
        """End the games and their threads."""
        self.games.close()


class CartPoles(Simulators):
    """gymnasium's vectorised CartPole, which takes a tenth of the time of single environments.

    gymnasium's class draws the first states of all its simulators from one generator. Here each simulator has its own,
    so that its episodes depend on its seed alone, and are those of a single environment.
    """

    def __init__(self, environment: Environment, first_seed: int) -> None:
        limit = environment.max_episode_steps or find_spec(environment.id).max_episode_steps
        self._env = CartPoleVectorEnv(environment.num_envs, limit or np.iinfo(np.int32).max)
        # `step` has checked the actions; gymnasium would check them again, more slowly.
        self._env.action_space.contains = lambda x: True  # type: ignore[method-assign]
        self._first_seed = first_seed
        self._generators: list[np.random.Generator] = []
        spaces = self._env.single_observation_space, self._env.single_action_space
        super().__init__(environment, spaces, environment.num_envs)
        self.description["vector"] = "gymnasium CartPoleVectorEnv"

    def _start(self) -> Step:
        self._generators = [seeding.np_random(self._first_seed + i)[0] for i in range(self.num_envs)]
        observations, _ = self._env.reset()
        self._draw_states(observations, range(self.num_envs))
        no_flags = self._no_flags
        return Step(observations, np.zeros(self.num_envs, np.float32), no_flags, no_flags, no_flags)

    def _advance(self, actions: np.ndarray) -> Step:
        has_ended = self._env.prev_done.nonzero()[0]
        observations, rewards, terminated, truncated, _ = self._env.step(actions)
        self._draw_states(observations, has_ended)
        return Step(observations, rewards, terminated, truncated, self._no_flags)

    def _end_episode(self, index: int) -> None:
        self._env.prev_done[index] = True

    def _draw_states(self, observations: np.ndarray, simulators: Iterable[int]) -> None:
        """Replace the first states of episodes by those of a single environment."""
        assert self._env.state is not None
        for i in simulators:
            observations[i] = self._env.state[:, i] = self._generators[i].uniform(low=-0.05, high=0.05, size=(4,))


def _is_plain_cartpole(environment: Environment) -> bool:
    spec = find_spec(environment.id)
    is_changed = environment.kwargs or environment.wrappers or spec.kwargs or spec.additional_wrappers
    return spec.entry_point == "gymnasium.envs.classic_control.cartpole:CartPoleEnv" and not is_changed


def time_limit(environment: Environment) -> int | None:
    """Return the env steps after which the environment truncates an episode; None if it has no time limit."""
    if environment.is_atari:
        return -(-max_episode_frames(environment) // environment.frame_skip)
    return environment.max_episode_steps or find_spec(environment.id).max_episode_steps


def make_simulators(
    environment: Environment,
    *,
    seed: int,
    num_threads: int,
    life_ends_return: bool | Literal["auto"],
    first_number: int = 0,
    num_ranks_on_node: int = 1,
) -> Simulators:
    """Create the simulators of one rank.

    Args:
        environment: Settings.
        seed: Seed of simulator 0; simulator i takes seed + i, so the ranges of two ranks must not overlap.
        num_threads: Number of threads of the Atari emulator or of envpool, or of processes of slow simulators.
        life_ends_return: Whether to report lost lives; see `life_loss_ends_return`.
        first_number: Number of simulator 0 among those of all ranks.
        num_ranks_on_node: Number of ranks that share the memory of this machine.

    Raises:
        UserError: The simulators cannot be created, or need more memory than is free.
    """
    spec, num_envs = find_spec(environment.id), environment.num_envs
    if not 0 <= seed <= MAX_SEED - num_envs:
        raise UserError(f"seed: the first simulator's would be {seed}; must lie in [0, {MAX_SEED - num_envs}]")
    if str(spec.entry_point).startswith("ale_py."):
        if not environment.is_atari:
            game = "".join(word.capitalize() for word in spec.kwargs["game"].split("_"))
            raise UserError(f"environment.id is {environment.id!r}; must be 'ALE/{game}-v5' for this game")
        require_memory(num_ranks_on_node * num_envs * ATARI_BYTES, f"environment.num_envs is {num_envs}")
    ends = life_loss_ends_return(environment, life_ends_return)
    simulators: Simulators
    if is_batched(environment):
        if environment.vectorization == "async":
            raise UserError(
                f"environment.vectorization is 'async'; must be 'auto' or 'sync': {environment.id} is a vector "
                "environment, which steps its simulators itself"
            )
        simulators = BatchedSimulators(environment, first_number, seed, num_threads)
    elif environment.is_atari and not (environment.kwargs or environment.wrappers):
        simulators = AtariGames(environment, seed, num_threads, life_ends_return=ends)
    elif environment.vectorization != "async" and _is_plain_cartpole(environment):
        simulators = CartPoles(environment, seed)
    else:
        simulators = _make_serial_or_parallel(environment, num_threads, first_number, seed, life_ends_return=ends)
    simulators.description |= {"id": environment.id, "first_seed": seed}
    simulators.description.setdefault("autoreset_mode", "NextStep")
    simulators.description["life_loss_ends_return"] = int(ends)
    return simulators


def life_loss_ends_return(environment: Environment, setting: bool | Literal["auto"]) -> bool:
    """Return whether lost lives end the return; `auto` means for Atari games, except with the preset machado."""
    wanted = environment.preset != "machado" if setting == "auto" else setting
    return wanted and environment.is_atari


def _make_serial_or_parallel(
    environment: Environment, num_threads: int, first_number: int, seed: int, *, life_ends_return: bool
) -> Simulators:
    """Create simulators in several processes if that is faster and possible, else in this one."""
    num_processes = min(num_threads, environment.num_envs)
    is_parallel = environment.vectorization != "sync" and num_processes > 1
    if is_parallel and (environment.vectorization == "async" or _is_slow(environment, first_number, seed)):
        try:
            return ParallelSimulators(environment, first_number, seed, num_processes, life_ends_return=life_ends_return)
        except UserError as error:
            if environment.vectorization == "async":
                raise
            log.warning("simulators take turns in one process, because others cannot create them: %s", error)
    indices = range(environment.num_envs)
    return SerialSimulators(environment, indices, first_number, seed, life_ends_return=life_ends_return)


def _is_slow(environment: Environment, number: int, seed: int) -> bool:
    """Return whether simulators should run in several processes, by the time of a reset and some steps of one."""
    # The simulators to come may draw from the global generators, whose state must not depend on this test.
    states = random.getstate(), np.random.get_state(), torch.get_rng_state()
    with closing(SerialSimulators(environment, [0], number, seed)) as simulators:
        simulators.reset()  # The first reset may load files.
        start_s = time.perf_counter()
        simulators.reset()
        reset_s, step_s, is_reset = time.perf_counter() - start_s, [], False
        for _ in range(_NUM_TIMED_STEPS):
            actions = simulators.actuation.examples(1, simulators.masks)
            start_s = time.perf_counter()
            step = simulators.step(actions)
            if not is_reset:
                step_s.append(time.perf_counter() - start_s)
            is_reset = step.terminated[0] or step.truncated[0]
    random.setstate(states[0])
    np.random.set_state(states[1])
    torch.set_rng_state(states[2])
    return reset_s >= _SLOW_RESET_S or min(step_s, default=0.0) >= _SLOW_STEP_S
