"""Asks the learner of a job for its defaults, its refusals and the size of its updates."""

import math

from galampi.job.learner_settings import Problem
from galampi.job.settings import Job, ResolvedJob


def resolve_presets(job: Job, **problem: int) -> ResolvedJob:
    """Return the job with its learner's defaults for a `Problem` with these fields; given settings stay."""
    return ResolvedJob(job.learner.resolve(job, Problem(**problem)))  # type: ignore[arg-type]


def describe_refusal(job: Job, problem: Problem | None = None) -> str:
    """Return the message for a job that its learner cannot train; '' if it can."""
    obstacle, preset = job.learner.find_obstacle(job, problem), job.learner.preset
    return (
        obstacle and f"{obstacle}, which learner.preset {preset!r} does not take; use PPO, by learner.preset = 'auto'"
    )


def describe_updates(job: Job, num_ranks: int, *, is_resolved: bool = False, num_done: int = 0) -> list[str]:
    """Return a line on the updates that a job has left after `num_done` env steps, and a warning if it has too few."""
    return job.learner.describe_updates(job, num_ranks, is_resolved=is_resolved, num_done=num_done)


def describe_simulators(job: Job, num_ranks: int) -> str:
    """Return the part of that line which all learners have."""
    num_simulators = num_ranks * job.environment.num_envs
    return f"simulators {num_simulators:,}, env steps of each {math.ceil(job.total_env_steps / num_simulators):,}"
