"""Creates the objective of a job, and calls its `bonus`."""

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn

from galampi.algorithms.on_policy.objective import Objective, Setup
from galampi.algorithms.on_policy.objective_inputs import Steps
from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.errors import UserError
from galampi.job import Job
from galampi.job.user_modules import explain_user_errors
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.initialization import seeded
from galampi.learning.networks.user_network import make_module
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.rollout import Rollout


def make_objective(job: Job, network: ActorCritic, seed: int) -> nn.Module:
    """Return the objective that a job names, or the default; raise UserError if it cannot be created."""
    setup = Setup(job, network.encoding.normalized(), network.actuation.policy_space, network.policy.in_features)
    if not (settings := OnPolicySettings.of(job)).objective:
        return Objective(setup)
    with seeded(seed, "objective"):
        return make_module("learner.objective", settings.objective, setup, settings.objective_kwargs)


def find_bonus(policy: TrainablePolicy, objective: nn.Module) -> Callable[[Rollout], np.ndarray] | None:
    """Return a function that applies an objective's `bonus` to a rollout, [T, B]; None if it has no such method."""
    subject = f"learner.objective is {OnPolicySettings.of(policy.job).objective!r}, whose bonus"
    if not callable(method := getattr(objective, "bonus", None)) or isinstance(method, nn.Module):
        return None

    @torch.no_grad()
    def bonus(rollout: Rollout) -> np.ndarray:
        actions, rows = torch.from_numpy(rollout.actions[rollout.valid]), np.flatnonzero(rollout.valid)
        steps = Steps(actions=actions, _observed=policy.observed(rollout), _rows=rows)
        with explain_user_errors(f"{subject} raises"):
            result = method(steps)
        if not isinstance(result, Tensor) or result.shape != (len(steps.actions),):
            found = f"shape {list(result.shape)}" if isinstance(result, Tensor) else f"a {type(result).__name__}"
            raise UserError(f"{subject} returns {found}; must return a tensor [{len(steps.actions)}], one for each row")
        if not result.isfinite().all():
            raise UserError(f"{subject} returns {result[~result.isfinite()][0].item()}; must be finite")
        bonuses = np.zeros_like(rollout.rewards)
        bonuses[rollout.valid] = result.detach().float().numpy()
        return bonuses

    return bonus


def find_info_keys(job: Job, objective: nn.Module) -> tuple[str, ...]:
    """Return the attribute `info_keys` of an objective, if any; raise UserError unless it lists texts."""
    keys = getattr(objective, "info_keys", ())
    if not isinstance(keys, list | tuple | set) or not all(isinstance(key, str) for key in keys):
        raise UserError(
            f"learner.objective is {OnPolicySettings.of(job).objective!r}, whose info_keys is {keys!r}; "
            "must be a list of keys"
        )
    return tuple(keys)
