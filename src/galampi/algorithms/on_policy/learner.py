"""Learner of one rank for A2C and PPO: minibatches, gradient and optimizer step."""

import logging
import math
from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Any

import numpy as np
import torch

from galampi.algorithms.on_policy.advantages import (
    AdvantageMoments,
    estimate_advantages,
    explained_variance,
    prepare_rewards,
)
from galampi.algorithms.on_policy.gradient import Gradient, centralize
from galampi.algorithms.on_policy.learning_rate import LearningRate
from galampi.algorithms.on_policy.minibatches import Minibatch
from galampi.algorithms.on_policy.objective import find_bonus, find_info_keys, make_objective
from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.algorithms.on_policy.step_rules.centered_steps import CenteredSteps
from galampi.algorithms.on_policy.step_rules.gradient_ratio import SKETCH_SIZE, ScaledSteps, SharedSquareSteps
from galampi.algorithms.on_policy.step_rules.kl_limit import KlLimit
from galampi.job import Job, tuples_to_lists
from galampi.job.user_modules import import_object
from galampi.learning.arrays import Number, Values, beside, copy_if, divide, minimum, split, take, to_host
from galampi.learning.clipped_norm import ClippedNorm
from galampi.learning.flat_vector import Part
from galampi.learning.learner import AnyOptimizer, BaseLearner, Context, Losses, Networks
from galampi.learning.nan_check import drop_unless_finite, finite_norm
from galampi.learning.networks.architectures import has_large_convolutions
from galampi.learning.normalization.observation_moments import Statistics
from galampi.learning.normalization.return_moments import MAX_REWARD
from galampi.learning.optimizers.optimizer import NamedParameters, Optimizer
from galampi.learning.optimizers.own_optimizer import OwnOptimizer
from galampi.learning.optimizers.soap import Soap
from galampi.learning.policy import make_network
from galampi.learning.rollouts.rollout import Rollout
from galampi.learning.torch_switches import uses_default_switches

log = logging.getLogger(__name__)

_FAST_PATH = "galampi.algorithms.on_policy.compiled_gradient:CompiledGradient"
_VALUE_MARGIN = 10
"""Factor by which a value may exceed the largest possible return. A network that still learns can overshoot."""


@uses_default_switches
class OnPolicyLearner(BaseLearner[Minibatch]):
    """Actor-critic learner with A2C (Mnih et al. 2016, Algorithm S3, synchronous) or PPO (Schulman et al. 2017).

    To match allreduce, its message holds a sketch of the last gradient, and the optimizer's mean square. That
    of PPO also holds the momentum.

    On a GPU, the advantages, the gradient and the step are CUDA graphs, and their numbers stay there as tensors.

    Attributes:
        objective: Module that computes the loss.
    """

    def __init__(self, job: Job, context: Context) -> None:
        """Create the learner; raise UserError if the job does not fit the spaces."""
        self._job, self._plan, self._learning_rate = job, job.rollouts, LearningRate(job, context)
        self._settings = settings = OnPolicySettings.of(job)
        self._is_ppo, network = self._plan.is_reused, make_network(job, *context.spaces, context.seed)
        self.objective = make_objective(job, network, context.seed)
        named = [*self.objective.named_parameters("objective"), *network.named_parameters()]
        optimizer = _make_optimizer(settings, named, context)

        is_matched = job.gossip.matches_allreduce and context.num_ranks > 1
        is_pooled = is_matched and settings.pool_gradients and isinstance(optimizer, Optimizer)
        # The step of a user's optimizer cannot be scaled afterwards: it may include weight decay or a projection.
        of_value = set() if isinstance(optimizer, OwnOptimizer) else network.separate_value_parameters()
        kl_size, num_ratios = int(settings.max_kl > 0), (2 if of_value else 1) * is_matched
        # A statistic that each rank keeps alone would weigh their tasks differently, so ranks with tasks average these.
        own_size, common_size = kl_size + AdvantageMoments.SIZE, (1 + 3 * num_ratios) * context.has_tasks
        sizes: dict[Part, int] = {"learner_statistics": own_size + common_size}
        sizes["learner_notes"] = SKETCH_SIZE * num_ratios
        networks = Networks(network, self.objective, optimizer, named, f"learner.objective is {settings.objective!r}")
        # PPO's repeated steps overfit a rank's own rollout unless ranks share the optimizer state.
        num_shared = optimizer.num_moments * is_matched if self._is_ppo else optimizer.num_moments // 2 * is_pooled
        super().__init__(job, context, networks, sizes, num_shared)
        self.num_steps, vector = settings.num_epochs * self._plan.num_minibatches, self.policy.vector
        self.max_rounds = 1 if self._is_ppo else self._plan.length
        self._differentiate = self.policy.backend.of_learner(Gradient(self.policy, self.objective), _FAST_PATH).compute
        self._run_estimate = vector.captured(partial(estimate_advantages, settings))
        self._run_gradient, self._run_step = vector.captured(self._compute_gradient), vector.captured(self._step)

        running, common = split(vector.values("learner_statistics"), [own_size])
        means = vector.gradient("learner_statistics")[:own_size]
        self._kl_limit = KlLimit(settings.max_kl, running[:kl_size], means[:kl_size])
        self._advantages = AdvantageMoments(running[kl_size:], means[kl_size:])
        self._clipped_norm = ClippedNorm(vector, common[:1])
        self._matched: ScaledSteps | None = None
        if is_matched:
            of_ratios = common[1:].reshape(-1, 3) if common_size else vector.zeros(num_ratios, 3)
            rule = SharedSquareSteps if is_pooled else ScaledSteps
            self._matched = rule(context.num_ranks, vector, dict(named).values(), of_value, optimizer, of_ratios)
        centers, centralizes = settings.center_steps, settings.centralize_gradients
        if centers == "auto":
            centers = bool(self.policy.normalization.images)
        if centralizes == "auto":
            centralizes = settings.optimizer == "rmsprop" and has_large_convolutions(job.network, network.encoding)
        self._centered = CenteredSteps(network, vector) if centers else None
        self._centralized = [vector.gradients[each] for each in network.trunks.parameters() if centralizes]

        self.bonus = find_bonus(self.policy, self.objective)
        self.info_keys = find_info_keys(settings.objective, self.objective)
        max_reward = MAX_REWARD if job.normalizes_returns else 1.0 if job.clips_rewards and not self.bonus else math.inf
        self._max_return = max_reward / (1 - settings.gamma) if settings.gamma < 1 else math.inf
        # Minibatches have one of two sizes, and reuse their memory.
        self._activations_for = cache(self.policy.trunk.new_activations)
        self._fit: tuple[Values, Values, np.ndarray] | None = None  # Last values, returns and valid rows.
        self._share = 1.0

    def learning_rate(self, fraction_done: float) -> Number:
        """Return the learning rate after a fraction in [0, 1] of the job's env steps: the scheduled one, or less."""
        rate: Number = self._learning_rate.at(fraction_done, self.first_fraction)
        if matched := self._matched:
            rate *= matched.ratios[0].warm_up_factor(self._settings.warm_up_messages)
        return self._kl_limit.factor * rate

    def minibatches(self, rollout: Rollout) -> Iterator[Minibatch]:
        """Estimate the advantages of a rollout, and return the minibatches of its optimizer steps.

        A2C's only minibatch is the whole rollout, with the activations of acting. PPO works on a copy of the rollout,
        because the collector overwrites it before the last step.
        """
        policy, self._share = self.policy, rollout.share
        rewards, values = prepare_rewards(rollout, self._job, policy.normalization), rollout.values[:-1]
        policy.normalization.write_gradient()
        ends = rollout.terminated, rollout.truncated, rollout.valid
        advantages, returns = self._run_estimate(rewards, values, rollout.next_values, *ends)
        self._fit = values, returns, rollout.valid
        if self.simulator_weights is not None:
            # The gradients of policy and value are proportional to these errors, in any objective of the usual kind.
            weights = beside(values, self.simulator_weights)
            advantages, returns = weights * advantages, returns + (weights - 1) * (returns - values)
        whole = Minibatch.from_rollout(rollout, advantages, returns, policy.observed(rollout, copies=self._is_ppo))
        # Keep the statistics of acting, so that only the parameters change the probability ratio.
        return self.split_in_epochs(whole, policy.normalization.statistics) if self._is_ppo else iter([whole])

    def split_in_epochs(self, whole: Minibatch, statistics: Statistics | None) -> Iterator[Minibatch]:
        """Yield PPO's minibatches, each with the activations of the parameters at that time."""
        trunk = self.policy.trunk
        for _ in range(self._settings.num_epochs):
            for batch in whole.split(self._plan.num_minibatches, self.policy.generator):
                batch.activations.extend(self._activations_for(len(batch.rows)))
                trunk.encode(take(whole.observed.encoded, batch.rows), batch.activations[0], statistics)
                trunk.prepare_gradient(batch.activations)
                yield batch

    def compute_gradient(self, batch: Minibatch, fraction_done: float = 0.0) -> Losses:
        """Write the gradient of the objective on the valid rows into `gradient`, and return its terms.

        `fraction_done`, the fraction in [0, 1] of the job's env steps, drives the schedule of the entropy coefficient.
        """
        if not batch.num_valid:
            self._of_parameters[:] = 0
            self._advantages.clear()
            return Losses()
        if not self.policy.vector.is_on_host:
            batch = batch._replace(observed=None)  # type: ignore[arg-type]
        losses: Losses = self._run_gradient(batch, fraction_done)
        if self._share < 1:  # The few rows of a rollout that ended early weigh no more than any others.
            self._of_parameters *= self._share
        return losses

    def _compute_gradient(self, batch: Minibatch, fraction_done: Number) -> Losses:
        advantages = batch.advantage
        if self._settings.normalize_advantages:
            advantages = self._advantages.normalized(advantages, batch.valid, self._settings.min_advantage_std)
        losses = self._differentiate(batch, advantages, fraction_done)
        self._kl_limit.measure(losses.approx_kl)
        self.policy.attachments.restore()
        return losses

    def compare_gradient(self, message: np.ndarray) -> None:
        """Take the gradient sketch from another rank's `message`, for the estimate of `gradient_ratio`."""
        if self._matched:
            self._matched.receive(message)

    def apply_gradient(self, learning_rate: Number, scale: float = 1.0) -> Number:
        """Clip `gradient` by its norm and take one optimizer step; `refresh` must follow.

        If ranks average parameters, the optimizer gets r times the gradient and 1 / r times the learning rate, with
        r = `gradient_ratio`. Second moments, epsilon and clipping then act as they do with allreduce, and the mean
        step of all ranks is close to the step of allreduce; see `ScaledSteps` and `SharedSquareSteps`.

        `scale` is a factor on the steps of parameters and normalisation. Return the norm of the gradient before
        clipping. On the host, raise UserError if it is not finite; a device drops such a gradient.
        """
        gradient_norm, self.step_norm = self._run_step(learning_rate, scale)
        return gradient_norm

    def _step(self, learning_rate: Number, scale: Number) -> tuple[Number, Number]:
        """Return the norms of the gradient and of the step."""
        flaw = drop_unless_finite(self.gradient)
        self.policy.normalization.step(scale)
        copy_if(self.policy.normalization.is_off_center, self._of_parameters, 0.0)
        centralize(self._centralized)
        if self._centered:
            self._centered.center_gradient()
        gradient_norm = finite_norm(self._of_parameters, self._job)
        before = self._centered.before_step() if self._centered else []
        clipped_norm = self._clipped_norm(gradient_norm)
        if self._matched:
            clipped_norm = self._matched.norm_of_mean(clipped_norm)
        clip = minimum(divide(self._settings.max_grad_norm, clipped_norm, 1.0), 1.0)
        step_norm = (self._matched or self._optimizer).step(learning_rate, scale, clip)
        if self._centered:
            step_norm = self._centered.after_step(before, step_norm)
        self._advantages.step()
        self._kl_limit.step()
        return gradient_norm + flaw, step_norm

    def statistics(self) -> dict[str, Number]:
        """Return the explained variance of the last rollout and the gradient ratio; warn if the values diverge."""
        values = returns = np.zeros(0)
        if self._fit:
            values, returns = (to_host(each)[self._fit[2]] for each in self._fit[:2])
        self._warn_of_divergence(values)
        return {"explained_variance": explained_variance(values, returns), "gradient_ratio": self.gradient_ratio}

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state, with that of the random generator."""
        return super().state() | {"generator": self.policy.generator.get_state().numpy().copy()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`."""
        super().load_state(state)
        if "generator" in state:
            self.policy.generator.set_state(torch.from_numpy(np.array(state["generator"], np.uint8)))

    @property
    def gradient_ratio(self) -> Number:
        """Norm of the mean gradient of all ranks over the norm of this rank's gradient; 1 if it is not measured."""
        return self._matched.ratio if self._matched else 1.0

    def _warn_of_divergence(self, values: np.ndarray) -> None:
        """Warn of the first value that far exceeds the largest possible return, max |reward| / (1 - gamma)."""
        if (largest := float(np.abs(values).max(initial=0))) > _VALUE_MARGIN * self._max_return:
            log.warning(
                "training may be diverging: a value estimate has size %.3g, but discounted returns cannot exceed %.0f; "
                "lower learner.learning_rate, and see docs/troubleshooting.md",
                largest,
                self._max_return,
            )
            self._max_return = math.inf

    def _arrays(self) -> dict[str, Values]:
        means = [each.means for each in self._matched.ratios] if self._matched else []
        return {
            "objective": self.policy.vector.values("learner"),
            "advantage_moments": self._advantages.moments,
            "kl_limit": self._kl_limit.log_factor,
            **dict(zip(("gradient_ratio", "value_gradient_ratio"), means, strict=False)),
            **({"centered_steps": self._centered.state} if self._centered else {}),
            **({"gradient_norms": self._matched.norms} if isinstance(self._matched, SharedSquareSteps) else {}),
        }


def _make_optimizer(settings: OnPolicySettings, parameters: NamedParameters, context: Context) -> AnyOptimizer:
    if ":" in settings.optimizer:
        subject = f"learner.optimizer is {settings.optimizer!r}"
        make = partial(import_object(settings.optimizer, subject), **tuples_to_lists(settings.optimizer_kwargs))
        return OwnOptimizer(make, subject, parameters, settings.scaled_learning_rate(context.num_simulators))
    if settings.optimizer == "soap":
        return Soap(settings, parameters)
    return Optimizer(settings, parameters, context.backend.optimizer_step())
