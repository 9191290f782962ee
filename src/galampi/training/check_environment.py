"""Refuses a new run whose policy would be wrong. A stored run may go on, and gets a warning."""

from galampi.environments import Simulators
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


def check_masks(job: Job, simulators: Simulators) -> None:
    """Raise UserError if the simulators have given action masks, and the learner learns from transitions."""
    if simulators.masks is not None and isinstance(job.learner, OffPolicySettings):
        raise UserError(
            f"{job.environment.id} gives action masks, which learner.preset {job.learner.preset!r} does not take: its "
            "loss would count on forbidden actions; use PPO, by learner.preset = 'auto', or remove the masks"
        )
