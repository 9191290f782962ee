"""Environments whose episodes depend on the earlier ones, such as one that takes the next day of its data at a reset.

New instances of such an environment would all play its first episode, so one instance must play them in turn.
"""

import itertools
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.environments.seeding import seed_global_generators, seed_spaces
from galampi.environments.simulators import Simulators
from galampi.errors import USER_CODE_ERRORS, UserError
from galampi.job import EnvironmentSettings
from galampi.job.environment_settings import Wrapper

_MIN_STEPS, _MAX_STEPS, _MAX_TRIAL_S = 3, 1000, 0.5
"""A trial plays a whole episode of a fast simulator, but only a few steps of a slow one."""
_TOLERANCE = 1e-6
"""Relative difference that counts as rounding; results have the seven digits of float32."""


def with_seeded_resets(environment: EnvironmentSettings, seed_step: int, num_skipped: int = 0) -> EnvironmentSettings:
    """Return settings under which each `Simulators.reset` takes a seed that is `seed_step` higher than the last.

    The first `num_skipped` episodes are reset, but not played.
    """
    kwargs = {"seed_step": seed_step, "num_skipped": num_skipped}
    wrapper = Wrapper(wrapper=f"{__name__}:{seed_resets.__name__}", kwargs=kwargs)
    return environment.model_copy(update={"wrappers": (*environment.wrappers, wrapper)})


def seed_resets(env: Any, seed_step: int, num_skipped: int) -> Any:
    """Apply `with_seeded_resets` in the simulator's process. Replacing the method suits vector environments too."""
    original, episodes = env.reset, itertools.count()

    def reset(*, seed: int | None = None, **options: Any) -> Any:
        if seed is None:
            return original(seed=None, **options)
        while (episode := next(episodes)) < num_skipped:
            with suppress(*USER_CODE_ERRORS):
                original(seed=seed + episode * seed_step, **options)
        seed += episode * seed_step
        seed_global_generators(seed, 1)
        if isinstance(env, gym.Env):
            seed_spaces(env, seed)
        return original(seed=seed, **options)

    env.reset = reset
    return env


def depends_on_earlier_episodes(simulators: Simulators, *, takes_steps: bool) -> bool | None:
    """Return whether a simulator, `with_seeded_resets` of step 0, plays an episode differently the second time.

    Noise that ignores the seed counts too; playing in turn then only takes longer. Return None if the simulator fails
    the first time. Without `takes_steps`, only the first observations are compared.
    """
    try:
        results = _play(simulators)
        first, deadline_s = [next(results)], time.monotonic() + _MAX_TRIAL_S
        for numbers in itertools.islice(results, _MAX_STEPS * takes_steps):
            first.append(numbers)
            if len(first) > _MIN_STEPS and time.monotonic() > deadline_s:
                break
    except UserError:
        return None
    with suppress(UserError):
        pairs = zip(first, _play(simulators), strict=False)
        return not all(np.allclose(one, other, _TOLERANCE, _TOLERANCE**2) for one, other in pairs)
    return True


def _play(simulators: Simulators) -> Iterator[np.ndarray]:
    """Yield the numbers of the reset and of each step of one episode with fixed actions."""
    yield simulators.reset().astype(np.float64)
    while True:
        step = simulators.step(simulators.actuation.examples(simulators.num_envs, simulators.masks))
        if step.failures:
            raise UserError(step.failures[0].error)
        ends = step.terminated | step.truncated
        yield np.concatenate([step.observations.ravel(), step.rewards, ends], dtype=np.float64)
        if ends.any():
            return
