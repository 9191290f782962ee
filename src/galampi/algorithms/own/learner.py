"""Trains a user's learner: moves its parameters into the flat vector, and takes the steps on its losses."""

import math
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from itertools import chain
from operator import attrgetter
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from galampi.algorithms.own.base import Buffer, LearnerSetup, OffPolicyLearner, Policy, Transitions
from galampi.algorithms.own.settings import OwnSettings
from galampi.errors import UserError
from galampi.job import Job
from galampi.job.user_modules import explain_user_errors, import_object
from galampi.learning.clipped_norm import ClippedNorm
from galampi.learning.learner import Context, Losses, Networks
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.architectures import seeded
from galampi.learning.networks.user_network import make_module
from galampi.learning.off_policy.learner import BufferLearner
from galampi.learning.optimizers.own_optimizer import OwnOptimizer
from galampi.learning.policy import make_network
from galampi.learning.torch_switches import uses_default_switches
from galampi.runtime.user_names import merge_terms


@uses_default_switches
class OwnLearner(BufferLearner[Transitions]):
    """The interface of the training loop around an `OffPolicyLearner`."""

    module: OffPolicyLearner

    def __init__(self, job: Job, context: Context) -> None:
        self._settings = settings = OwnSettings.of(job)
        subject = f"learner.preset is {settings.preset!r}"
        network = make_network(job, *context.spaces, context.seed)
        declared = import_object(settings.preset, subject).Settings.model_validate(settings.model_dump())
        setup = LearnerSetup(job, declared, Policy(network), network.encoding.shape, network.actuation.policy_space)
        with seeded(context.seed, "objective"):
            module = cast(OffPolicyLearner, make_module("learner.preset", settings.preset, setup, {}))
        if getattr(module, "policy", None) is not setup.policy:
            raise UserError(
                f"{subject}, which lacks or replaces self.policy; must call super().__init__(setup), and train that "
                "policy; network_defaults can give it another network"
            )
        named, rate = list(module.named_parameters()), settings.learning_rate
        optimizer = OwnOptimizer(module.make_optimizer, f"{subject}, with an optimizer", named, rate, skips_unused=True)
        # Copies of the policy have its names, so that a target network keeps the same parameters local.
        copies = (each.named_parameters() for each in module.modules() if isinstance(each, ActorCritic))
        networks = Networks(network, module, optimizer, chain(named, *copies), subject)
        super().__init__(job, context, networks, int(context.has_tasks), self._make_buffer)
        self._clipped_norm = ClippedNorm(self.policy.vector, self.policy.vector.values("learner_statistics"))
        self._trained_by = cache(self._find_parameters)
        self._losses: dict[str, float] = {}

    def compute_gradient(self, batch: Transitions, fraction_done: float = 0.0) -> Losses:
        """Write the gradient of each loss with respect to the parameters that it trains."""
        self.follow_schedules(fraction_done)
        self.module.buffer.measure(batch)
        self._of_parameters[:] = 0
        with explain_user_errors(f"{self._subject}, whose loss raises"), torch.enable_grad():
            losses = self.module.loss(batch)
        # A loss that this step leaves out keeps its name.
        self._losses = dict.fromkeys(self._losses, math.nan)
        for name, loss in losses.items() if isinstance(losses, Mapping) else [("", losses)]:
            self._backpropagate(name, loss)
            self._losses[f"{name}_loss".removeprefix("_")] = loss.item()
        self.policy.attachments.restore()
        self._num_learnt += 1
        terms, self.module._terms = self.module._terms, {}
        return Losses(terms=merge_terms(self._losses, terms))

    def follow_schedules(self, fraction_done: float) -> None:
        """Set the module's `progress`."""
        self.module.progress = self.experience.fraction_learnt(fraction_done)

    def apply_gradient(self, learning_rate: float, scale: float = 1.0) -> float:
        """Take a step, and let the next minibatch use the new moments of the observations."""
        gradient_norm = super().apply_gradient(learning_rate, scale)
        self.policy.normalization.refresh()
        return gradient_norm

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state, with the module's `num_steps`."""
        return super().state() | {"num_steps": np.array([self.module.num_steps], np.float64)}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`, or from the policy of any learner."""
        super().load_state(state)
        if "num_steps" in state:
            self.module.num_steps = round(state["num_steps"].item())

    def _make_buffer(self, generator: np.random.Generator) -> Buffer:
        self.module.buffer = Buffer(self._settings.buffer_size, self.policy, generator)
        return self.module.buffer

    def _step_moments(self, scale: float) -> None:
        self.policy.normalization.step(scale)

    def _step_parameters(self, learning_rate: float, scale: float, gradient_norm: float) -> float:
        """Take a step of the user's optimizer, and call `after_step`."""
        clip = min(1.0, self._settings.max_grad_norm / (self._clipped_norm(gradient_norm) or gradient_norm))
        step_norm = self._optimizer.step(learning_rate, scale, clip)
        self._call_after_step()
        self.module.num_steps += 1
        self.policy.attachments.restore()
        return step_norm

    def _call_after_step(self) -> None:
        """Raise UserError if `after_step` changes a plain number of the distribution, which no stored policy holds."""
        attributes = vars(self.module.policy.distribution)
        before = attributes.copy()
        with explain_user_errors(f"{self._subject}, whose after_step raises"), torch.no_grad():
            self.module.after_step()
        for name, value in attributes.items():
            if isinstance(value, int | float) and name != "training" and value != before.get(name):
                raise UserError(
                    f"{self._subject}, whose after_step changes the number {name!r} of the policy's distribution; must "
                    "be an nn.Parameter, or the stored policy would lack it"
                )

    def _arrays(self) -> dict[str, np.ndarray]:
        return super()._arrays() | {"objective": self.policy.vector.values("learner")}

    def _backpropagate(self, name: str, loss: Any) -> None:
        """Add the gradient of one loss; raise UserError unless it is a finite number that has one."""
        subject, parameters = f"{self._subject}, whose loss{f' {name!r}' * bool(name)}", self._trained_by(name)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            found = f"has shape {list(loss.shape)}" if isinstance(loss, Tensor) else f"is a {type(loss).__name__}"
            raise UserError(f"{subject} {found}; must be one number as a tensor")
        if not math.isfinite(loss.item()):
            raise UserError(f"{subject} is {loss.item()}; must be finite; learner.learning_rate may be too high")
        with explain_user_errors(f"{subject} has a backward pass that raises"):
            gradients = torch.autograd.grad(loss, parameters, retain_graph=True, allow_unused=True)
        if all(each is None for each in gradients):
            raise UserError(f"{subject} has no gradient for the parameters that it should train, as after detach()")
        for parameter, gradient in zip(parameters, gradients, strict=True):
            if gradient is not None:
                self.policy.vector.gradients[parameter].add_(gradient.to_dense())

    def _find_parameters(self, name: str) -> list[nn.Parameter]:
        """Return the parameters that the loss of this name trains."""
        part = None
        with suppress(AttributeError, TypeError):
            part = attrgetter(name)(self.module) if name else self.module
        found = [part] if isinstance(part, nn.Parameter) else part.parameters() if isinstance(part, nn.Module) else []
        if not (trained := [each for each in found if each.requires_grad]):
            keys = (key.partition(".")[0] for key, each in self.module.named_parameters() if each.requires_grad)
            allowed = f"must name an attribute that learns: {', '.join(dict.fromkeys(keys))}"
            raise UserError(f"{self._subject}, which returns a loss for {name!r}; {allowed}")
        return trained
