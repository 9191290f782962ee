"""The parts of a learner: `build_parts` creates them over one flat vector, and `Parts` saves and loads their state."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from galampi.algorithms.on_policy.advantage_moments import AdvantageMoments
from galampi.algorithms.on_policy.gradient import Gradient
from galampi.algorithms.on_policy.minibatches import Minibatch
from galampi.algorithms.on_policy.own_objective import make_objective
from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.algorithms.on_policy.step_rules.centered_steps import CenteredSteps
from galampi.algorithms.on_policy.step_rules.gradient_ratio import SKETCH_SIZE, MatchedSteps
from galampi.algorithms.on_policy.step_rules.kl_limit import KlLimit
from galampi.algorithms.on_policy.step_rules.pooled_steps import PooledSteps
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.job import Job, tuples_to_lists
from galampi.job.user_modules import explain_user_errors, import_object
from galampi.learning.clipped_norm import ClippedNorm
from galampi.learning.flat_vector import Part, count_values
from galampi.learning.learner import Context, Losses
from galampi.learning.networks.architectures import has_large_convolutions
from galampi.learning.networks.device import keep_full_float32
from galampi.learning.normalization.choice import choose_normalized
from galampi.learning.optimizers.optimizer import NamedParameters, Optimizer
from galampi.learning.optimizers.own_optimizer import OwnOptimizer
from galampi.learning.optimizers.soap import Soap
from galampi.learning.optimizers.torch_state import buffers_of, from_bytes, to_bytes
from galampi.learning.policy import TrainablePolicy, make_network

_ACCELERATOR = "galampi.algorithms.on_policy.accelerator:CompiledGradient"


@dataclass(frozen=True, kw_only=True)
class Parts:
    """The objects that an `OnPolicyLearner` computes with. A part that the job turns off is None or empty."""

    policy: TrainablePolicy
    objective: nn.Module
    compute_gradient: Callable[[Minibatch, np.ndarray, float], Losses]
    optimizer: Optimizer | Soap | OwnOptimizer
    advantages: AdvantageMoments
    kl_limit: KlLimit
    clipped_norm: ClippedNorm
    matched: MatchedSteps | None
    centered: CenteredSteps | None
    centralized: list[Tensor]  # Gradients that `centralize` changes.

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state of all parts."""
        state = {name: values.copy() for name, values in self._arrays().items() if values.size}
        state |= self.optimizer.state() | {"generator": self.policy.generator.get_state().numpy().copy()}
        if len(constants := self.policy.constants.to_bytes()):
            state["constants"] = constants
        if buffers := buffers_of(self.objective):
            state["objective_buffers"] = to_bytes(buffers)
        return state

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`; missing parts stay as they are."""
        self.policy.load(state["z"], state.get("constants"))
        subject = f"learner.objective is {OnPolicySettings.of(self.policy.job).objective!r}"
        with explain_user_errors(f"{subject}, which does not fit the run:"):
            for name, values in self._arrays().items():
                values[:] = np.reshape(state.get(name, values), values.shape)
            if "objective_buffers" in state and buffers_of(self.objective):
                self.objective.load_state_dict(from_bytes(state["objective_buffers"]), strict=False)
        self.optimizer.load_state(state)
        if "generator" in state:
            self.policy.generator.set_state(torch.from_numpy(np.array(state["generator"], np.uint8)))

    def _arrays(self) -> dict[str, np.ndarray]:
        means = [each.means for each in self.matched.ratios] if self.matched else []
        return {
            "z": self.policy.z,
            "objective": self.policy.vector.values("learner"),
            "advantage_moments": self.advantages.moments,
            "kl_limit": self.kl_limit.log_factor,
            **dict(zip(("gradient_ratio", "value_gradient_ratio"), means, strict=False)),
            **({"centered_steps": self.centered.state} if self.centered else {}),
            **({"gradient_norms": self.matched.norms} if isinstance(self.matched, PooledSteps) else {}),
        }


def build_parts(job: Job, context: Context, *, matches_allreduce: bool) -> Parts:
    """Create the parts of a learner. With `matches_allreduce`, its steps are scaled to those of allreduce."""
    keep_full_float32()
    settings = _resolve_auto(job, Encoding(context.spaces[0]))
    network = make_network(job, *context.spaces, context.seed)
    objective = make_objective(job, network, context.seed)
    named = [*objective.named_parameters("objective"), *network.named_parameters()]
    optimizer = _make_optimizer(settings, named, context)
    # The step of a user's optimizer cannot be scaled afterwards: it may include weight decay or a projection.
    of_value = set() if isinstance(optimizer, OwnOptimizer) else network.separate_value_parameters()

    kl_size, num_ratios = int(settings.max_kl > 0), (2 if of_value else 1) * matches_allreduce
    # A statistic that each rank keeps alone would weigh their tasks differently, so ranks with tasks average these.
    common_size = (1 + 3 * num_ratios) * context.has_tasks
    sizes: dict[Part, int] = {
        "learner": count_values(objective.parameters()),
        "learner_statistics": kl_size + AdvantageMoments.SIZE + common_size,
        "learner_notes": SKETCH_SIZE * num_ratios,
        "optimizer": optimizer.num_moments,
    }
    policy = context.make_policy(job, network, sizes)
    vector = policy.vector
    vector.attach("learner", objective.parameters())
    policy.attachments.watch(f"learner.objective is {settings.objective!r}", objective)
    policy.keep_local(named)
    optimizer.attach(vector)

    running, common = np.split(vector.values("learner_statistics"), [kl_size + AdvantageMoments.SIZE])
    means = vector.gradient("learner_statistics")[: len(running)]
    of_ratios = common[1:].reshape(-1, 3) if common_size else np.zeros((num_ratios, 3), np.float32)
    gradient = context.backend.of_learner(Gradient(policy, objective), _ACCELERATOR)
    matched: MatchedSteps | None = None
    if matches_allreduce and settings.pool_gradients and isinstance(optimizer, Optimizer):
        matched = PooledSteps(context.num_ranks, vector, dict(named).values(), of_value, optimizer, of_ratios)
    elif matches_allreduce:
        matched = MatchedSteps(context.num_ranks, vector, dict(named).values(), of_value, optimizer, of_ratios)
    return Parts(
        policy=policy,
        objective=objective,
        compute_gradient=gradient.compute,
        optimizer=optimizer,
        advantages=AdvantageMoments(running[kl_size:], means[kl_size:]),
        kl_limit=KlLimit(settings.max_kl, running[:kl_size], means[:kl_size]),
        clipped_norm=ClippedNorm(vector, common[:1]),
        matched=matched,
        centered=CenteredSteps(network, vector) if settings.center_steps else None,
        centralized=[vector.gradients[each] for each in network.trunks.parameters() if settings.centralize_gradients],
    )


def _resolve_auto(job: Job, encoding: Encoding) -> OnPolicySettings:
    """Return the learner's settings with true or false for each `auto` that concerns optimizer steps."""
    settings = OnPolicySettings.of(job)
    meanings = {
        "centralize_gradients": settings.optimizer == "rmsprop" and has_large_convolutions(job.network, encoding),
        "center_steps": bool(choose_normalized(job, encoding).images),
    }
    return settings.model_copy(update={key: meanings[key] for key in meanings if getattr(settings, key) == "auto"})


def _make_optimizer(
    settings: OnPolicySettings, parameters: NamedParameters, context: Context
) -> Optimizer | Soap | OwnOptimizer:
    if ":" in settings.optimizer:
        subject = f"learner.optimizer is {settings.optimizer!r}"
        make = partial(import_object(settings.optimizer, subject), **tuples_to_lists(settings.optimizer_kwargs))
        return OwnOptimizer(make, subject, parameters, settings.scaled_learning_rate(context.num_simulators))
    if settings.optimizer == "soap":
        return Soap(settings, parameters)
    return Optimizer(settings, parameters, context.backend.optimizer_step())
