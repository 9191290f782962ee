"""Size and number of the updates of a job, for the user to see before it runs."""

import math

from galampi.job.presets import resolve_presets
from galampi.job.settings import Job

MIN_OPTIMIZER_STEPS = 1000
"""Number of optimizer steps below which even easy problems are rarely learned."""


def describe_updates(job: Job, num_ranks: int, *, is_resolved: bool = False) -> list[str]:
    """Return a line on the updates of a job on some ranks, and a warning if it has too few.

    Unless it `is_resolved` by its simulators, a job is taken to have large images only if it is an Atari game, and
    discrete actions.
    """
    if job.is_replay:
        return _describe_replay(job, num_ranks)
    is_guess = not (is_resolved or job.environment.is_atari)
    num_envs = job.environment.num_envs
    job = resolve_presets(job, has_large_images=job.environment.is_atari, num_simulators=job.num_simulators(num_ranks))
    length, num_steps = job.learner.rollout_length, job.num_optimizer_steps
    steps_each = math.ceil(job.total_env_steps / (num_ranks * num_envs))
    last_length, num_updates, done = job.rollout_length_after(job.total_env_steps - 1, num_ranks), 0, 0
    while (current := job.rollout_length_after(done * num_ranks * num_envs, num_ranks)) < last_length:
        num_updates, done = num_updates + 1, done + current
    num_updates += math.ceil((steps_each - done) / last_length)
    num_rows = length * num_envs / job.num_minibatches
    other = "large images" + " or continuous actions" * (job.learner.optimizer != "soap")
    description = (
        f"{'PPO' if job.is_ppo else 'A2C'}: {_describe_simulators(job, num_ranks)}, "
        f"rollout length {length}{f' (later {last_length})' * (last_length > length)}, "
        f"minibatch size {num_rows:,.0f} on each rank, optimizer steps per update "
        f"{num_steps}, updates about {num_updates:,}{f' (with {other}, the updates may differ)' * is_guess}"
    )
    if num_updates * num_steps >= MIN_OPTIMIZER_STEPS:
        return [description]
    needed = math.ceil(MIN_OPTIMIZER_STEPS / num_steps) * length * num_ranks * num_envs
    warning = (
        f"warning: total_env_steps is {job.total_env_steps:,}, which leaves each of {num_ranks * num_envs:,} "
        f"simulators {steps_each:,} env steps, too few for most problems; raise it to {needed:,} or more, or use fewer "
        "simulators"
    )
    return [description, warning]


def _describe_simulators(job: Job, num_ranks: int) -> str:
    num_simulators = num_ranks * job.environment.num_envs
    return f"simulators {num_simulators:,}, env steps of each {math.ceil(job.total_env_steps / num_simulators):,}"


def _describe_replay(job: Job, num_ranks: int) -> list[str]:
    learner, num_learners = job.learner, num_ranks if job.gossip.method == "none" else 1
    num_learnt = job.total_env_steps // num_learners - learner.learning_starts
    description = (
        f"replay: {_describe_simulators(job, num_ranks)}, "
        f"minibatch size {job.replay_rows(num_ranks):,} on each rank, optimizer steps per env step "
        f"{learner.replay_ratio:g}, optimizer steps on new env steps about "
        f"{max(num_learnt, 0) * learner.replay_ratio:,.0f}"
    )
    if num_learnt > 0 or learner.transitions_from:
        return [description]
    warning = (
        f"warning: total_env_steps is {job.total_env_steps:,} and learner.learning_starts is "
        f"{learner.learning_starts:,}, so nothing is learnt; raise the first, or lower the second"
    )
    return [description, warning]
