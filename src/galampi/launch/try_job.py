"""Trials of a job, without MPI and without files: for `train --dry-run`, `submit`, `sweep` and `doctor`.

As a program, this module tries the job on its standard input; its argument is the number of ranks.
"""

import sys
from contextlib import AbstractContextManager, closing
from itertools import islice
from typing import Any

from galampi import exit_codes
from galampi.algorithms.build import make_learner, resolve_job
from galampi.environments import Simulators, make_simulators
from galampi.environments.find_players import in_whole_games
from galampi.environments.interference.check import separate_for_training
from galampi.errors import UserError
from galampi.gossip.topology import load_topology
from galampi.job import Job, import_modules, parse_job
from galampi.learning.learner import BaseLearner
from galampi.learning.rollouts.collector import RolloutCollector


def limit_simulators(job: Job, max_envs: int) -> Job:
    """Return a job for one rank with at most so many simulators, but with a whole game of each task."""
    num_needed = in_whole_games(job.environment, 1) * len(job.environment.each_task)
    return job.with_environment(num_envs=max(min(job.environment.num_envs, max_envs), num_needed))


def open_simulators(job: Job) -> AbstractContextManager[Simulators]:
    """Create the simulators of a job whose modules are imported; a `with` statement closes them."""
    return closing(make_simulators(job.environment, seed=0, num_threads=1, life_ends_return="auto"))


def train_one_update(learner: BaseLearner[Any], collector: RolloutCollector, max_steps: int | None = None) -> int:
    """Collect a rollout, take its optimizer steps without any exchange, and return its number of env steps."""
    rollout, _ = collector.collect()
    for batch in islice(learner.minibatches(rollout), max_steps):
        learner.compute_gradient(batch)
        learner.apply_gradient(learner.learning_rate(0))
        learner.refresh()
    return rollout.num_valid


def try_job(job: Job, num_ranks: int = 1) -> None:
    """Take the first two optimizer steps of a job on the CPU, with few simulators; raise UserError if that fails."""
    import_modules(job)
    load_topology(job.gossip.topology, num_ranks)
    job = separate_for_training(limit_simulators(job, 16), 1)
    with open_simulators(job) as simulators:
        job = resolve_job(job.for_trial.with_environment(num_envs=simulators.num_envs), simulators, 1)
        learner = make_learner(job, simulators.spaces())
        collector = RolloutCollector(job, simulators, learner.policy, learner.bonus, info_keys=learner.info_keys)
        train_one_update(learner, collector, max_steps=2)


if __name__ == "__main__":
    try:
        try_job(parse_job(sys.stdin.read(), "the job"), int(sys.argv[1]))
    except UserError as error:
        print(error, file=sys.stderr)
        sys.exit(exit_codes.USER_ERROR)
