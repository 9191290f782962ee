"""Creates the objective of a job, calls its `bonus`, and stores its buffers."""

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn

from galampi.errors import UserError
from galampi.job import Job
from galampi.job.user_modules import explain_user_errors
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.initialization import seeded
from galampi.learning.networks.user_network import make_module
from galampi.learning.on_policy.losses.objective_inputs import Steps
from galampi.learning.on_policy.losses.objectives import Objective, Setup

Bonus = Callable[[Steps], np.ndarray]
"""Function from N env steps to the numbers [N] that are added to their rewards."""


def make_objective(job: Job, network: ActorCritic, seed: int) -> nn.Module:
    """Return the objective that a job names, or the default; raise UserError if it cannot be created."""
    setup = Setup(job, network.encoding.normalized(), network.actuation.policy_space, network.policy.in_features)
    if not job.learner.objective:
        return Objective(setup)
    with seeded(seed, "objective"):
        return make_module("learner.objective", job.learner.objective, setup, job.learner.objective_kwargs)


def find_bonus(job: Job, objective: nn.Module) -> Bonus | None:
    """Return the method `bonus` of an objective, with checks of its results; None if it has no such method."""
    subject = f"learner.objective is {job.learner.objective!r}, whose bonus"
    if not callable(method := getattr(objective, "bonus", None)) or isinstance(method, nn.Module):
        return None

    @torch.no_grad()
    def bonus(steps: Steps) -> np.ndarray:
        with explain_user_errors(f"{subject} raises"):
            result = method(steps)
        if not isinstance(result, Tensor) or result.shape != (len(steps.actions),):
            found = f"shape {list(result.shape)}" if isinstance(result, Tensor) else f"a {type(result).__name__}"
            raise UserError(f"{subject} returns {found}; must return a tensor [{len(steps.actions)}], one for each row")
        if not result.isfinite().all():
            raise UserError(f"{subject} returns {result[~result.isfinite()][0].item()}; must be finite")
        return result.detach().float().numpy()

    return bonus


def find_info_keys(job: Job, objective: nn.Module) -> tuple[str, ...]:
    """Return the attribute `info_keys` of an objective, if any; raise UserError unless it lists texts."""
    keys = getattr(objective, "info_keys", ())
    if not isinstance(keys, list | tuple | set) or not all(isinstance(key, str) for key in keys):
        raise UserError(
            f"learner.objective is {job.learner.objective!r}, whose info_keys is {keys!r}; must be a list of keys"
        )
    return tuple(keys)


def buffers_of(objective: nn.Module) -> dict[str, object]:
    """Return the `state_dict` of an objective without its parameters, which lie in the flat vector."""
    parameters = dict(objective.named_parameters(remove_duplicate=False))
    return {name: value for name, value in objective.state_dict().items() if name not in parameters}
