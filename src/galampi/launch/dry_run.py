"""`train --dry-run`: the job as it would be trained."""

import sys
from contextlib import redirect_stdout
from pathlib import Path

from mpi4py import MPI

from galampi.algorithms.build import resolve_job
from galampi.analysis.steps_and_times import total
from galampi.environments.find_players import in_whole_games
from galampi.gossip.topology import load_topology
from galampi.job import Job, describe_updates, dump_job, import_modules, parse_job
from galampi.job.task_placement import check_local_placement, place_tasks
from galampi.launch.try_job import limit_simulators, open_simulators
from galampi.policies.stored_policy import Checkpoint
from galampi.results import open_run
from galampi.runtime.format_numbers import plural
from galampi.training.checkpoints.resume import complete_job, describe_changes
from galampi.training.checkpoints.start import begin_run
from galampi.training.learning_setup import check_held_out_tasks, check_wrappers, with_whole_games


def describe_job(
    job: Job, num_ranks: int, resumed: Path | None, origin: Path | None, checkpoint: Checkpoint | None
) -> str:
    """Return a job file with every setting of a new or `resumed` run. Local; creates a simulator of each task."""
    num_done = 0
    if resumed is None:
        job, _ = begin_run(job, origin, MPI.COMM_SELF, checkpoint)
    else:
        run = open_run(resumed)
        stored, num_done = parse_job(run.job_toml, f"{resumed}/job.h5"), total(run, "env_steps")
        job = complete_job(job, stored)
        describe_changes(stored, job, resumed)
    with redirect_stdout(sys.stderr):
        import_modules(job)
        load_topology(job.gossip.topology, num_ranks)
        check_held_out_tasks(job)
        job = with_whole_games(job)
        num_players = in_whole_games(job.environment, 1)
        check_local_placement(job, num_ranks)
        place_tasks(job.environment, 0, num_ranks, num_players)
        with open_simulators(limit_simulators(job, 1)) as simulators:
            job = resolve_job(job, simulators, num_ranks)
            if resumed is None:
                check_wrappers(job, simulators, is_new=True)
    rate = job.learner.scaled_learning_rate(job.num_simulators(num_ranks))
    size = f"{plural(num_ranks, 'rank')} of {plural(job.environment.num_envs, 'simulator')}"
    comments = [
        f"{size}; the first learning rate, after scaling, is {rate:.3g}",
        *describe_updates(job, num_ranks, is_resolved=True, num_done=num_done),
    ]
    return "".join(f"# {line}\n" for line in comments) + dump_job(job)
