"""Tells the user of a slow simulator that the replay learner would need fewer env steps."""

import logging
import statistics

from galampi.environments import Simulators
from galampi.job import Job
from galampi.learning.resolve_job import find_replay_obstacle

log = logging.getLogger(__name__)

_MIN_STEP_S = 1e-3
"""Time of an env step from which it is several times PPO's own time for it, even on a slow processor."""
_MAX_STEPS, _MIN_STEPS, _MAX_WAIT_S = 15, 3, 10.0


class ReplayHint:
    """Times the first steps of the simulators. Their median counts, because the very first may compile code."""

    def __init__(self, job: Job, simulators: Simulators, rank: int) -> None:
        self._is_open = rank == 0 and not job.is_replay and not find_replay_obstacle(job, simulators)
        self._num_envs, self._durations_s = simulators.num_envs, list[float]()

    def note_step(self, duration_s: float) -> None:
        """Note the time of one step of all simulators of this rank."""
        if not self._is_open:
            return
        self._durations_s.append(duration_s)
        if len(self._durations_s) >= (_MIN_STEPS if sum(self._durations_s) > _MAX_WAIT_S else _MAX_STEPS):
            self._is_open = False
            if (step_s := statistics.median(self._durations_s) / self._num_envs) >= _MIN_STEP_S:
                log.info(
                    "the simulators take most of the time (%.3g s for an env step); a new run with --learner.preset "
                    "replay usually needs fewer env steps, and computes longer for each",
                    step_s,
                )
