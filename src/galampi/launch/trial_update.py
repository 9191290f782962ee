"""Trains one update of the job on the standard input, on the CPU and without MPI; `submit` runs this module."""

import sys
from contextlib import closing

from galampi import exit_codes
from galampi.algorithms.build import make_learner, resolve_job
from galampi.environments import make_simulators
from galampi.environments.interference.check import separate_for_training
from galampi.errors import UserError
from galampi.job import Job, import_modules, parse_job
from galampi.learning.rollouts.collector import RolloutCollector


def train_one_update(job: Job) -> None:
    """Collect one rollout, and take its first two optimizer steps; raise UserError if that fails."""
    import_modules(job)
    job = separate_for_training(job.with_environment(num_envs=min(job.environment.num_envs, 16)), 1)
    with closing(make_simulators(job.environment, seed=0, num_threads=1, life_ends_return="auto")) as simulators:
        job = resolve_job(job.for_trial.with_environment(num_envs=simulators.num_envs), simulators, 1)
        learner = make_learner(job, simulators.spaces())
        rollout, _ = RolloutCollector(
            job, simulators, learner.policy, learner.bonus, info_keys=learner.info_keys
        ).collect()
    for _, batch in zip(range(2), learner.minibatches(rollout), strict=False):
        learner.compute_gradient(batch)
        learner.apply_gradient(learner.learning_rate(0))
        learner.refresh()


if __name__ == "__main__":
    try:
        train_one_update(parse_job(sys.stdin.read(), "the job"))
    except UserError as error:
        print(error, file=sys.stderr)
        sys.exit(exit_codes.USER_ERROR)
