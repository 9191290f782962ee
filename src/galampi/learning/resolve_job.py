"""Completes a job by the defaults that depend on its simulators."""

from galampi.environments import Simulators
from galampi.job import Job, resolve_presets
from galampi.learning.networks.architectures import is_large


def resolve_job(job: Job, simulators: Simulators, num_ranks: int) -> Job:
    """Return the job as some ranks train it, if their simulators have the spaces of these."""
    return resolve_presets(
        job,
        has_large_images=any(map(is_large, simulators.encoding.images)),
        has_small_images=not all(map(is_large, simulators.encoding.images)),
        num_simulators=job.num_simulators(num_ranks),
        action_size=simulators.actuation.sizes.size,
        is_continuous=not simulators.actuation.sizes.all(),
    )
