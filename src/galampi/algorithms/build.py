"""Creates the learner that a job asks for."""

import math
from pkgutil import resolve_name
from typing import Any

from galampi.environments.simulators import Simulators, Spaces
from galampi.errors import UserError
from galampi.fast_paths.choose import FastPaths
from galampi.job import Job, ResolvedJob
from galampi.job.learner_settings import Problem, describe_refusal
from galampi.job.own_method import resolve_method
from galampi.learning.learner import BaseLearner, Context
from galampi.learning.networks.architectures import is_large
from galampi.learning.policy import PLAIN


def resolve_job(job: Job, simulators: Simulators, num_ranks: int) -> ResolvedJob:
    """Return the job as some ranks train it on such simulators; raise UserError if its learner cannot."""
    job = resolve_method(job)
    are_large, sizes = [*map(is_large, simulators.encoding.images)], simulators.actuation.sizes
    problem = Problem(
        num_simulators=job.num_simulators(num_ranks),
        has_large_images=any(are_large),
        has_small_images=not all(are_large),
        observation_size=math.prod(simulators.encoding.shape),
        action_size=sizes.size,
        is_continuous=not sizes.all(),
        has_choices=bool(sizes.any()),
    )
    if refusal := describe_refusal(job, problem):
        raise UserError(refusal)
    return ResolvedJob(job.learner.resolve(job, problem))


def make_learner(
    job: ResolvedJob,
    spaces: Spaces,
    *,
    action_seed: int | tuple[int, ...] = 0,
    num_ranks: int = 1,
    device: str = "cpu",
    precision: str = "float32",
    steps_on_host: bool = False,
) -> BaseLearner[Any]:
    """Return the learner of one of `num_ranks` ranks. It lives on `device` if it can, and has fast paths otherwise."""
    lives_on_device = device != "cpu" and not steps_on_host and job.learner.can_live_on_device(job)
    sizes, backend = (num_ranks, job.num_simulators(num_ranks)), PLAIN if lives_on_device else FastPaths()
    context = Context(
        spaces, job.seed, action_seed, *sizes, device, precision, backend, bool(job.environment.tasks), lives_on_device
    )
    learner: BaseLearner[Any] = resolve_name(job.learner.constructor)(job, context)
    return learner
