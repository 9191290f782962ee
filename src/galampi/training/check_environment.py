"""Refuses a new run whose policy would be wrong. A stored run may go on; playing its policy gives a warning."""

from contextlib import closing

from galampi.environments import Simulators, make_simulators
from galampi.environments.simulators import check_same_spaces
from galampi.errors import UserError
from galampi.job import Job
from galampi.learning.off_policy.settings import OffPolicySettings


def check_wrappers(job: Job, simulators: Simulators, *, is_new: bool) -> None:
    """Raise UserError if a wrapper learns statistics; only describe it in a resumed run. A reset must follow."""
    if names := ", ".join(simulators.find_learning_wrappers()):
        simulators.description["running_means"] = names
        if is_new:
            raise UserError(
                f"{job.environment.id}: a stored policy would lack the statistics of {names}; remove that "
                "normalisation, and any clip after it: galampi normalises observations and rewards itself "
                "(learner.normalize_observations, learner.normalize_returns)"
            )


def check_held_out_tasks(job: Job) -> None:
    """Raise UserError if a held-out task cannot be created, or has other spaces than the first task of training."""
    environment = job.with_held_out_tasks().environment.model_copy(update={"num_envs": 1})
    held_out, spaces = range(len(job.environment.each_task), len(environment.tasks)), []
    for task in (0, *held_out) if held_out else ():
        own = environment.for_task(task)
        with closing(make_simulators(own, seed=0, num_threads=1, life_ends_return=False)) as simulators:
            spaces.append(simulators.spaces())
        check_same_spaces(environment, task, spaces[-1], spaces[0])


def check_masks(job: Job, simulators: Simulators) -> None:
    """Raise UserError if the simulators have given action masks, and the learner learns from transitions."""
    if simulators.masks is not None and isinstance(job.learner, OffPolicySettings):
        raise UserError(
            f"{job.environment.id} gives action masks, which learner.preset {job.learner.preset!r} does not take: its "
            "loss would count on forbidden actions; use PPO, by learner.preset = 'auto', or remove the masks"
        )
