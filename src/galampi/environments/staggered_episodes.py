"""Cuts the first episodes short, so that simulators reach their time limit at different times.

If all episodes are equally long, a rollout would otherwise hold only beginnings or only ends.
"""

import numpy as np

from galampi.environments.choose_simulators import time_limit
from galampi.environments.simulators import Simulators
from galampi.job import EnvironmentSettings


def stagger_episodes(simulators: Simulators, settings: EnvironmentSettings, rank: int, num_ranks: int) -> None:
    """Spread the lengths of the first episodes evenly up to the time limit, within each rank and across ranks."""
    limits = np.array([time_limit(task) or 0 for task in settings.each_task])[simulators.tasks]
    if not settings.is_atari and limits.any():
        # Among the simulators of each task, which are adjacent.
        _, firsts, task, counts = np.unique(
            simulators.tasks, return_index=True, return_inverse=True, return_counts=True
        )
        places = np.arange(settings.num_envs) - firsts[task]
        simulators.cut_first_episodes(np.ceil((places * num_ranks + rank + 1) / (counts[task] * num_ranks) * limits))
