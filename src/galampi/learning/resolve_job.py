"""Completes a job by the defaults that depend on its simulators."""

from galampi.environments import Simulators
from galampi.errors import UserError
from galampi.job import Job, resolve_presets
from galampi.job.replay import describe_refusal, find_unsupported_setting
from galampi.learning.networks.architectures import is_large


def resolve_job(job: Job, simulators: Simulators, num_ranks: int) -> Job:
    """Return the job as some ranks train it, if their simulators have the spaces of these.

    Raise UserError if its learner cannot train on them.
    """
    if job.is_replay and (obstacle := find_replay_obstacle(job, simulators)):
        raise UserError(describe_refusal(obstacle))
    return resolve_presets(
        job,
        has_large_images=any(map(is_large, simulators.encoding.images)),
        has_small_images=not all(map(is_large, simulators.encoding.images)),
        num_simulators=job.num_simulators(num_ranks),
        action_size=simulators.actuation.sizes.size,
        is_continuous=not simulators.actuation.sizes.all(),
    )


def find_replay_obstacle(job: Job, simulators: Simulators) -> str:
    """Return the reason why the replay learner cannot train a job; '' if it can."""
    if simulators.actuation.sizes.any():
        return f"{job.environment.id} has discrete actions"
    if simulators.encoding.images:
        return f"{job.environment.id} has images in its observations"
    return find_unsupported_setting(job)
