"""Cuts the first episodes short, so that simulators reach their time limit at different times.

If all episodes are equally long, a rollout would otherwise hold only beginnings or only ends.
"""

import numpy as np

from galampi.environments.choose_simulators import time_limit
from galampi.environments.simulators import Simulators
from galampi.job import EnvironmentSettings


def stagger_episodes(simulators: Simulators, settings: EnvironmentSettings, rank: int, num_ranks: int) -> None:
    """Spread the lengths of the first episodes evenly up to the time limit, within each rank and across ranks."""
    if not settings.is_atari and (limit := time_limit(settings)):
        fractions = (np.arange(settings.num_envs) * num_ranks + rank + 1) / (settings.num_envs * num_ranks)
        simulators.cut_first_episodes(np.ceil(fractions * limit))
