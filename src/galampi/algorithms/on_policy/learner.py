"""Learner of one rank for A2C and PPO: minibatches, gradient and optimizer step."""

import math
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

import numpy as np

from galampi.algorithms.on_policy.divergence import DivergenceCheck, describe_divergence, explained_variance
from galampi.algorithms.on_policy.gradient import centralize, clip_factor
from galampi.algorithms.on_policy.minibatches import Minibatch
from galampi.algorithms.on_policy.objective import estimate_advantages
from galampi.algorithms.on_policy.own_objective import find_bonus, find_info_keys
from galampi.algorithms.on_policy.parts import build_parts
from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.algorithms.on_policy.step_rules.pooled_steps import PooledSteps
from galampi.errors import UserError
from galampi.job import Job
from galampi.learning.flat_vector import PARAMETERS
from galampi.learning.learner import BaseLearner, Context, Losses
from galampi.learning.normalization.observation_moments import Statistics
from galampi.learning.rollouts.rollout import Rollout
from galampi.learning.torch_switches import uses_default_switches
from galampi.learning.vectors import norm


@uses_default_switches
class OnPolicyLearner(BaseLearner[Minibatch]):
    """Actor-critic learner with A2C (Mnih et al. 2016, Algorithm S3, synchronous) or PPO (Schulman et al. 2017).

    To match allreduce, its message holds a sketch of the last gradient, and the moments of the optimizer.

    Attributes:
        objective: Module that computes the loss.
        explained_variance: Fraction of the variance of the last rollout's returns that its values explain.
    """

    def __init__(self, job: Job, context: Context) -> None:
        """Create the learner; raise UserError if the job does not fit the spaces."""
        self._job, self._settings, self._plan = job, OnPolicySettings.of(job), job.rollouts
        self._is_ppo, self._num_simulators = self._plan.is_reused, context.num_simulators
        matches_allreduce = job.gossip.matches_allreduce and context.num_ranks > 1
        self._parts = parts = build_parts(job, context, matches_allreduce=matches_allreduce)
        # PPO's repeated steps overfit a rank's own rollout unless ranks share the optimizer state.
        shares_optimizer = (matches_allreduce and self._is_ppo) or isinstance(parts.matched, PooledSteps)
        message = parts.policy.vector.message(with_optimizer=shares_optimizer)
        super().__init__(parts.policy, message, self._settings.num_epochs * self._plan.num_minibatches)
        self.objective, self._of_parameters = parts.objective, self.policy.vector.gradient(*PARAMETERS)
        self.bonus, self.info_keys = find_bonus(self.policy, self.objective), find_info_keys(job, self.objective)
        self._divergence = DivergenceCheck(job, has_bonus=self.bonus is not None)
        # Minibatches have one of two sizes, and reuse their memory.
        self._activations_for = cache(self.policy.trunk.new_activations)
        self.explained_variance = math.nan
        self._share = 1.0

    def learning_rate(self, fraction_done: float) -> float:
        """Return the learning rate after a fraction in [0, 1] of the job's env steps: the scheduled one, or less."""
        rate = self._settings.scheduled_learning_rate(fraction_done, self._num_simulators)
        if matched := self._parts.matched:
            rate *= matched.ratios[0].warm_up_factor(self._settings.warm_up_messages)
        return self._parts.kl_limit.factor * rate

    def minibatches(self, rollout: Rollout) -> Iterator[Minibatch]:
        """Estimate the advantages of a rollout, and return the minibatches of its optimizer steps.

        A2C's only minibatch is the whole rollout, with the activations of acting. PPO works on a copy of the rollout,
        because the collector overwrites it before the last step.
        """
        policy, self._share = self.policy, rollout.share
        advantages, returns = estimate_advantages(rollout, self._job, policy.normalization)
        policy.normalization.write_gradient()
        self._divergence.check(values := rollout.values[:-1][rollout.valid])
        self.explained_variance = explained_variance(values, returns[rollout.valid])
        if (weights := self.simulator_weights) is not None:
            # The gradients of policy and value are proportional to these errors, in any objective of the usual kind.
            advantages, returns = weights * advantages, returns + (weights - 1) * (returns - rollout.values[:-1])
        whole = Minibatch.from_rollout(rollout, advantages, returns, policy.observed(rollout, copies=self._is_ppo))
        # Keep the statistics of acting, so that only the parameters change the probability ratio.
        return self.split_in_epochs(whole, policy.normalization.statistics) if self._is_ppo else iter([whole])

    def split_in_epochs(self, whole: Minibatch, statistics: Statistics | None) -> Iterator[Minibatch]:
        """Yield PPO's minibatches, each with the activations of the parameters at that time."""
        trunk = self.policy.trunk
        for _ in range(self._settings.num_epochs):
            for batch in whole.split(self._plan.num_minibatches, self.policy.generator):
                batch.activations.extend(self._activations_for(len(batch.rows)))
                trunk.encode(whole.observed.encoded.take(batch.rows, 0), batch.activations[0], statistics)
                trunk.prepare_gradient(batch.activations)
                yield batch

    def compute_gradient(self, batch: Minibatch, fraction_done: float = 0.0) -> Losses:
        """Write the gradient of the objective on the valid rows into `gradient`, and return its terms.

        `fraction_done`, the fraction in [0, 1] of the job's env steps, drives the schedule of the entropy coefficient.
        """
        advantages = batch.advantage
        if self._settings.normalize_advantages:
            advantages = self._parts.advantages.normalized(advantages, batch.valid, self._settings.min_advantage_std)
        losses = Losses()
        if batch.num_valid:
            losses = self._parts.compute_gradient(batch, advantages, fraction_done)
            self._parts.kl_limit.measure(losses.approx_kl)
            if self._share < 1:  # The few rows of a rollout that ended early weigh no more than any others.
                self._of_parameters *= np.float32(self._share)
        else:
            self._of_parameters[:] = 0
        self.policy.attachments.restore()
        return losses

    def compare_gradient(self, message: np.ndarray) -> None:
        """Take the gradient sketch from another rank's `message`, for the estimate of `gradient_ratio`."""
        if self._parts.matched:
            self._parts.matched.receive(message)

    def apply_gradient(self, learning_rate: float, scale: float = 1.0) -> float:
        """Clip `gradient` by its norm and take one optimizer step; `refresh` must follow.

        If ranks average parameters, the optimizer gets r times the gradient and 1 / r times the learning rate, with
        r = `gradient_ratio`. Second moments, epsilon and clipping then act as they do with allreduce, and the mean
        step of all ranks is close to the step of allreduce; see `MatchedSteps` and `PooledSteps`.

        `scale` is a factor on the steps of parameters and normalisation. Return the norm of the gradient before
        clipping; raise UserError if it is not finite.
        """
        parts = self._parts
        self.policy.normalization.step(scale)
        if self.policy.normalization.is_off_center:
            self._of_parameters[:] = 0
        centralize(parts.centralized)
        if parts.centered:
            parts.centered.center_gradient()
        gradient_norm = norm(self._of_parameters)
        if not math.isfinite(gradient_norm):
            raise UserError(describe_divergence(self._job, gradient_norm, learning_rate))
        before, max_norm = parts.centered.before_step() if parts.centered else [], self._settings.max_grad_norm
        clipped_norm = parts.clipped_norm(gradient_norm)
        if parts.matched:
            clip = clip_factor(parts.matched.norm_of_mean(clipped_norm), max_norm)
            self.step_norm = parts.matched.step(learning_rate, scale, clip, self.weight)
        else:
            self.step_norm = parts.optimizer.step(learning_rate, scale, clip_factor(clipped_norm, max_norm))
        if parts.centered:
            self.step_norm = parts.centered.after_step(before, self.step_norm)
        parts.advantages.step()
        parts.kl_limit.step()
        return gradient_norm

    def statistics(self) -> dict[str, float]:
        """Return the explained variance and the gradient ratio."""
        return {"explained_variance": self.explained_variance, "gradient_ratio": self.gradient_ratio}

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the parameters, the optimizer, the statistics, the generator and `constants`."""
        return self._parts.state()

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`."""
        self._parts.load_state(state)

    @property
    def gradient_ratio(self) -> float:
        """Norm of the mean gradient of all ranks over the norm of this rank's gradient; 1 if it is not measured."""
        return self._parts.matched.ratio if self._parts.matched else 1.0
