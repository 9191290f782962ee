"""Tells the user of a slow simulator that another learner would need fewer env steps."""

import logging
import statistics

from galampi.algorithms.build import describe_problem
from galampi.environments import Simulators
from galampi.job import Job
from galampi.job.learner_settings import PRESETS, settings_class

log = logging.getLogger(__name__)

_MIN_STEP_S = 0.02
"""Time of an env step from which it exceeds the replay learner's own time for it, even on a slow processor."""
_MAX_STEPS, _MIN_STEPS, _MAX_WAIT_S = 15, 3, 10.0


class SlowSimulatorHint:
    """Times the first steps of the simulators. Their median counts, because the very first may compile code."""

    def __init__(self, job: Job, simulators: Simulators, rank: int) -> None:
        self._preset = _find_better_preset(job, simulators)
        self._is_open = rank == 0 and bool(self._preset)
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
                    "%s usually needs fewer env steps, and computes longer for each",
                    step_s,
                    self._preset,
                )


def _find_better_preset(job: Job, simulators: Simulators) -> str:
    """Return a preset that suits slow simulators and can train the job; '' if the job has one, or code of its own."""
    if job.learner.suits_slow_simulators or job.learner.modules:
        return ""
    problem = describe_problem(job, simulators, 1)
    others = (settings_class({"preset": preset})(preset=preset) for preset in PRESETS)
    suited = [each for each in others if each.suits_slow_simulators and not each.find_obstacle(job, problem)]
    suited.sort(key=lambda each: each.suits_controllers != bool(job.environment.controller))
    return str(suited[0].preset) if suited else ""
