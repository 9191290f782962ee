"""The parts of a learner: `build_parts` creates them over one flat vector, and `Parts` saves and loads their state."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import gymnasium as gym
import numpy as np
import torch
from torch import Tensor, nn

from galampi.environments.spaces.observation_encoding import Encoding
from galampi.job import Job
from galampi.job.settings import LearnerSettings
from galampi.job.user_modules import explain_user_errors
from galampi.learning.accelerators import choose
from galampi.learning.accelerators.choose_gradient import choose_gradient
from galampi.learning.flat_vector import PARTS, WITHOUT_OPTIMIZER, Part, count_values
from galampi.learning.learner import Losses
from galampi.learning.networks.architectures import has_large_convolutions
from galampi.learning.networks.device import keep_full_float32
from galampi.learning.normalization.advantage_moments import AdvantageMoments
from galampi.learning.normalization.choice import choose_normalized
from galampi.learning.on_policy.losses.gradient import Gradient
from galampi.learning.on_policy.losses.minibatches import Minibatch
from galampi.learning.on_policy.losses.own_objective import buffers_of, make_objective
from galampi.learning.optimizers import optimizer
from galampi.learning.optimizers.centered_steps import CenteredSteps
from galampi.learning.optimizers.gradient_ratio import SKETCH_SIZE, MatchedSteps
from galampi.learning.optimizers.kl_limit import KlLimit
from galampi.learning.optimizers.optimizer import NamedParameters, Optimizer
from galampi.learning.optimizers.own_optimizer import OwnOptimizer
from galampi.learning.optimizers.soap import Soap
from galampi.learning.optimizers.torch_state import from_bytes, to_bytes
from galampi.learning.policy import TrainablePolicy, make_network


@dataclass(frozen=True, kw_only=True)
class Parts:
    """The objects that an `OnPolicyLearner` computes with. A part that the job turns off is None or empty."""

    policy: TrainablePolicy
    objective: nn.Module
    compute_gradient: Callable[[Minibatch, np.ndarray, float], Losses]
    optimizer: Optimizer | Soap | OwnOptimizer
    advantages: AdvantageMoments
    kl_limit: KlLimit
    matched: MatchedSteps | None
    centered: CenteredSteps | None
    centralized: list[Tensor]  # Gradients that `centralize` changes.
    message: np.ndarray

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
        subject = f"learner.objective is {self.policy.job.learner.objective!r}"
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
            "objective": self.policy.vector.values("objective"),
            "advantage_moments": self.advantages.moments,
            "kl_limit": self.kl_limit.log_factor,
            **dict(zip(("gradient_ratio", "value_gradient_ratio"), means, strict=False)),
            **({"centered_steps": self.centered.state} if self.centered else {}),
        }


def build_parts(
    job: Job,
    spaces: tuple[gym.Space[Any], gym.Space[Any]],
    total_simulators: int,
    seed: int,
    action_seed: int | tuple[int, ...],
    device: str,
    precision: str,
    num_ranks: int,
    accelerates: bool,
) -> Parts:
    """Create the parts of a learner; the arguments are those of `OnPolicyLearner`."""
    keep_full_float32()
    settings = _resolve_auto(job, Encoding(spaces[0]))
    matches_allreduce = job.gossip.matches_allreduce and num_ranks > 1
    # PPO's repeated steps overfit a rank's own rollout unless ranks share the optimizer state. A2C takes one step.
    shares_optimizer = matches_allreduce and job.is_ppo

    network = make_network(job, *spaces, seed)
    objective = make_objective(job, network, seed)
    named = [*objective.named_parameters("objective"), *network.named_parameters()]
    stepper = _make_optimizer(settings, named, total_simulators, accelerates)
    # The step of a user's optimizer cannot be scaled afterwards: it may include weight decay or a projection.
    of_value = set() if isinstance(stepper, OwnOptimizer) else network.separate_value_parameters()

    sizes: dict[Part, int] = {
        "objective": count_values(objective.parameters()),
        "kl_limit": int(settings.max_kl > 0),
        "advantages": AdvantageMoments.SIZE,
        "sketch": SKETCH_SIZE * (2 if of_value else 1) if matches_allreduce else 0,
        "optimizer": stepper.num_moments,
    }
    policy = TrainablePolicy(
        job,
        network,
        action_seed=action_seed,
        device=device,
        precision=precision,
        reserved=sizes,
        accelerates=accelerates,
    )
    vector = policy.vector
    vector.attach("objective", objective.parameters())
    policy.attachments.watch(f"learner.objective is {settings.objective!r}", objective)
    stepper.attach(vector)

    gradient, matched = Gradient(policy, objective), None
    if matches_allreduce:
        matched = MatchedSteps(num_ranks, vector, dict(named).values(), of_value, stepper)
    return Parts(
        policy=policy,
        objective=objective,
        compute_gradient=(choose_gradient(gradient) if accelerates else gradient).compute,
        optimizer=stepper,
        advantages=AdvantageMoments(vector.values("advantages"), vector.gradient("advantages")),
        kl_limit=KlLimit(settings.max_kl, vector.values("kl_limit"), vector.gradient("kl_limit")),
        matched=matched,
        centered=CenteredSteps(network, vector) if settings.center_steps else None,
        centralized=[vector.gradients[each] for each in network.trunks.parameters() if settings.centralize_gradients],
        message=vector.values(*(PARTS if shares_optimizer else WITHOUT_OPTIMIZER)),
    )


def _resolve_auto(job: Job, encoding: Encoding) -> LearnerSettings:
    """Return the learner's settings with true or false for each `auto` that concerns optimizer steps."""
    settings = job.learner
    meanings = {
        "centralize_gradients": settings.optimizer == "rmsprop" and has_large_convolutions(job.network, encoding),
        "center_steps": bool(choose_normalized(job, encoding).images),
    }
    return settings.model_copy(update={key: meanings[key] for key in meanings if getattr(settings, key) == "auto"})


def _make_optimizer(
    settings: LearnerSettings, parameters: NamedParameters, total_simulators: int, accelerates: bool
) -> Optimizer | Soap | OwnOptimizer:
    if ":" in settings.optimizer:
        return OwnOptimizer(settings, parameters, settings.scaled_learning_rate(total_simulators))
    if settings.optimizer == "soap":
        return Soap(settings, parameters)
    return Optimizer(settings, parameters, choose.optimizer_step() if accelerates else optimizer.take_step)
