"""The learning rate of A2C and PPO over a run: its schedule, its warm-up and its late decay."""

import math

from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.job import Job
from galampi.learning.learner import Context


class LearningRate:
    """Follows the env steps of all ranks, so that a slow rank has the same learning rate as the others."""

    def __init__(self, job: Job, context: Context) -> None:
        self._settings = settings = OnPolicySettings.of(job)
        self._num_simulators, all_simulators = context.num_simulators, context.num_ranks * job.environment.num_envs
        self._warm_up_fraction = settings.warm_up_updates * all_simulators * job.rollouts.length / job.total_env_steps
        num_policies = all_simulators / context.num_simulators
        self._decay_fraction = settings.decay_after_env_steps * num_policies / job.total_env_steps

    def at(self, fraction_done: float, first_fraction: float) -> float:
        """Return the rate after a fraction of the job's env steps, in a run that started or resumed at another."""
        rate = self._settings.scheduled_learning_rate(fraction_done, self._num_simulators)
        if self._warm_up_fraction:
            # After a resume, all simulators show the same scene again, and full steps on it can ruin a good policy.
            rate *= min((fraction_done - first_fraction) / self._warm_up_fraction, 1.0)
        if self._settings.learning_rate_schedule == "inverse-sqrt" and 0 < self._decay_fraction < fraction_done:
            rate *= math.sqrt(self._decay_fraction / fraction_done)
        return rate
