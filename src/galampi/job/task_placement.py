"""Places the tasks of `environment.tasks` on the simulators of the ranks."""

from galampi.errors import UserError
from galampi.job.environment_settings import EnvironmentSettings
from galampi.job.settings import Job


def place_tasks(environment: EnvironmentSettings, rank: int, num_ranks: int, num_players: int = 1) -> list[int]:
    """Return the task of each simulator of a rank, ascending; all are 0 in a job without tasks.

    With `mixed`, the simulators of all ranks take the tasks in turn. With `by-rank`, the ranks take them in turn, so
    a rank may have several tasks, or a task several ranks. The `num_players` simulators of one game share a task.

    Raise UserError if a task would get no simulator.
    """
    num_tasks, num_games = len(environment.tasks) or 1, environment.num_envs // num_players
    if num_ranks * num_games < num_tasks:
        raise UserError(
            f"environment.num_envs is {environment.num_envs}, which on {num_ranks} rank{'s' * (num_ranks > 1)} leaves "
            f"some of the {num_tasks} tasks without a simulator; must be at least "
            f"{-(-num_tasks // num_ranks) * num_players}, or use more ranks"
        )
    if environment.task_placement == "by-rank":
        own = range(rank % num_tasks, num_tasks, num_ranks) if num_ranks < num_tasks else [rank % num_tasks]
        tasks = [own[game % len(own)] for game in range(num_games)]
    else:
        tasks = [(rank * num_games + game) % num_tasks for game in range(num_games)]
    return sorted(tasks * num_players)


def check_local_placement(job: Job, num_ranks: int) -> None:
    """Raise UserError unless each rank has a single task for its local parameters. Rank k then has task k."""
    num_tasks, placement = len(job.environment.tasks), job.environment.task_placement
    subject = "gossip.local needs a single task on each rank"
    if job.gossip.local and not num_tasks:
        raise UserError(f"{subject}, but environment.tasks is not set; list the tasks there")
    if job.gossip.local and num_tasks > 1 and placement != "by-rank":
        raise UserError(f"{subject}, but environment.task_placement is {placement!r}; must be 'by-rank'")
    if job.gossip.local and num_ranks < num_tasks:
        raise UserError(f"{subject}, but the number of ranks is {num_ranks}; must be at least {num_tasks}")
