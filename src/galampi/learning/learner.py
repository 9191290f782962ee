"""Learner of one rank for A2C and PPO: minibatches, gradient and optimizer step."""

import math
from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Any

import gymnasium as gym
import numpy as np

from galampi.errors import UserError
from galampi.job import Job
from galampi.learning import schedules
from galampi.learning.accelerators.vectors import norm
from galampi.learning.advantages.estimator import estimate_advantages
from galampi.learning.advantages.gae import explained_variance
from galampi.learning.flat_vector import PARAMETERS, WITH_GRADIENT
from galampi.learning.learner_parts import build_parts
from galampi.learning.losses.divergence import DivergenceCheck, describe_divergence
from galampi.learning.losses.gradient import centralize, clip_factor
from galampi.learning.losses.minibatches import Losses, Minibatch
from galampi.learning.losses.own_objective import find_bonus, find_info_keys
from galampi.learning.rollouts.rollout import Rollout
from galampi.learning.torch_switches import uses_default_switches


@uses_default_switches
class Learner:
    """Actor-critic learner with A2C (Mnih et al. 2016, Algorithm S3, synchronous) or PPO (Schulman et al. 2017).

    An optimizer step is `compute_gradient`, `apply_gradient` and `refresh`. Between these calls the exchange with
    other ranks may change `gradient` or `message`. All arrays are views of one `FlatVector`.

    Attributes:
        policy: Network, with its normalisation and random generator.
        objective: Module that computes the loss.
        bonus: Function that adds to the rewards, for the collector; None if the objective has none.
        info_keys: Numbers of the info that the objective asks for, for the collector.
        num_steps: Optimizer steps per rollout.
        z: `policy.z`.
        parameters: Parameters of objective and policy.
        message: Vector that ranks average: `parameters` and the running moments. To match allreduce it also holds a
            sketch of the last gradient, and with PPO the moments of the optimizer.
        num_exact: Number of values at the end of `message` that must not be compressed: all but the parameters.
        gradient: Gradient of `parameters`, then the batch means for the running moments.
        explained_variance: Fraction of the variance of the last rollout's returns that its values explain.
        step_norm: Norm of the last optimizer step.
    """

    def __init__(
        self,
        job: Job,
        observation_space: gym.Space[Any],
        action_space: gym.Space[Any],
        *,
        total_simulators: int,
        seed: int,
        action_seed: int | tuple[int, ...],
        device: str,
        precision: str,
        num_ranks: int = 1,
        accelerates: bool = True,
    ) -> None:
        """Create a learner for the spaces of one simulator; raise UserError if the job does not fit them.

        The initial parameters depend on `seed`, which is the same on all ranks, and the actions on `action_seed`, which
        is not. The learning rate may depend on `total_simulators`, the number of simulators on all ranks. If the job's
        `num_ranks` ranks gossip, `gossip.match_allreduce` scales the steps; see `apply_gradient`. Without
        `accelerates`, network, distribution, objective and optimizer run in plain torch.
        """
        spaces = observation_space, action_space
        self._parts = parts = build_parts(
            job, spaces, total_simulators, seed, action_seed, device, precision, num_ranks, accelerates
        )
        self._job, self._settings, self._total_simulators = job, job.learner, total_simulators
        self.policy, self.objective, self.num_steps = parts.policy, parts.objective, job.num_optimizer_steps
        self.bonus, self.info_keys = find_bonus(job, self.objective), find_info_keys(job, self.objective)
        vector = self.policy.vector
        self.z, self.parameters, self.message = self.policy.z, vector.values(*PARAMETERS), parts.message
        self.gradient, self._of_parameters = vector.gradient(*WITH_GRADIENT), vector.gradient(*PARAMETERS)
        self.num_exact = self.message.size - self.parameters.size
        self._divergence = DivergenceCheck(job, has_bonus=self.bonus is not None)
        # Minibatches have one of two sizes, and reuse their memory.
        self._activations_for = cache(self.policy.trunk.new_activations)
        self.explained_variance = self.step_norm = math.nan
        self._share = 1.0

    def learning_rate(self, fraction_done: float) -> float:
        """Return the learning rate after a fraction in [0, 1] of the job's env steps: the scheduled one, or less."""
        rate = schedules.learning_rate(self._settings, self._total_simulators, fraction_done)
        if matched := self._parts.matched:
            rate *= matched.ratios[0].warm_up_factor(self._settings.warm_up_messages)
        return self._parts.kl_limit.factor * rate

    def minibatches(self, rollout: Rollout) -> Iterator[Minibatch]:
        """Yield the minibatch of each optimizer step, with activations of the current parameters.

        With a single step (A2C) it is the whole rollout with its stored activations. After the first minibatch the
        collector may overwrite the rollout.
        """
        settings, policy, self._share = self._settings, self.policy, rollout.share
        advantages, returns = estimate_advantages(rollout, self._job, policy.normalization)
        policy.normalization.write_gradient()
        self._divergence.check(values := rollout.values[:-1][rollout.valid])
        self.explained_variance = explained_variance(values, returns[rollout.valid])
        # Keep the statistics of acting, so that only the parameters change the probability ratio.
        observed, statistics = policy.observed(rollout, copies=self._job.is_ppo), policy.normalization.statistics
        whole = Minibatch.from_rollout(rollout, advantages, returns, observed)
        if not self._job.is_ppo:
            yield whole
            return
        for _ in range(settings.num_epochs):
            for batch in whole.split(self._job.num_minibatches, policy.generator):
                batch.activations.extend(self._activations_for(len(batch.rows)))
                policy.trunk.encode(observed.encoded.take(batch.rows, 0), batch.activations[0], statistics)
                policy.trunk.prepare_gradient(batch.activations)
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
        step of all ranks equals the step of allreduce; see `MatchedSteps`.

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
        clip = clip_factor(self.gradient_ratio * gradient_norm, self._settings.max_grad_norm)
        step = partial(parts.optimizer.step, learning_rate, scale, clip)
        if parts.matched:
            step = partial(parts.matched.step, step, clip)
        self.step_norm = parts.centered.step(step) if parts.centered else step()
        parts.advantages.step()
        parts.kl_limit.step()
        return gradient_norm

    def refresh(self) -> None:
        """Copy the current parameters to the network's working copies."""
        self.policy.refresh()

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state for a checkpoint: parameters, optimizer, statistics, generator and `constants`.

        A resume on another number of ranks averages each part, unless `training/checkpoints/saved_ranks.py` names it.
        """
        return self._parts.state()

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`; raise UserError if it belongs to another network or objective.

        Only `z` is required: checkpoints of earlier releases and stored policies lack some of the other parts.
        """
        self._parts.load_state(state)

    @property
    def gradient_ratio(self) -> float:
        """Norm of the mean gradient of all ranks over the norm of this rank's gradient; 1 if it is not measured."""
        return self._parts.matched.ratio if self._parts.matched else 1.0

    @property
    def constants(self) -> np.ndarray:
        """Buffers of a user's network as bytes, [C] uint8; empty for built-in networks."""
        return self.policy.constants.to_bytes()
