"""Schedules of the learning rate and the entropy coefficient: constant, or linear decay to 0 over a job's env steps."""

from galampi.job.settings import LearnerSettings


def learning_rate(settings: LearnerSettings, total_simulators: int, fraction_done: float) -> float:
    """Return the learning rate after a fraction in [0, 1] of the job's env steps.

    The initial rate may grow with `total_simulators`, the number of simulators on all ranks.
    """
    return settings.scaled_learning_rate(total_simulators) * _decay(settings.learning_rate_schedule, fraction_done)


def entropy_coefficient(settings: LearnerSettings, fraction_done: float) -> float:
    """Return the coefficient of the entropy bonus after a fraction in [0, 1] of the job's env steps."""
    return settings.entropy_coefficient * _decay(settings.entropy_coefficient_schedule, fraction_done)


def _decay(schedule: str, fraction_done: float) -> float:
    return 1 - fraction_done if schedule == "linear" else 1
