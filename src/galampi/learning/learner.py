"""Learner of one rank for A2C and PPO: minibatches, gradient and optimizer step."""

import math
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np
import torch

from galampi.environments.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job import Job
from galampi.learning import schedules
from galampi.learning.actions import masked
from galampi.learning.advantages import gae
from galampi.learning.divergence import DivergenceCheck
from galampi.learning.gradient_ratio import SKETCH_SIZE, GradientRatio
from galampi.learning.losses import explained_variance, total_loss
from galampi.learning.networks.architectures import has_large_convolutions
from galampi.learning.normalization import AdvantageMoments, choose_normalized
from galampi.learning.optimizer import Optimizer, centralize, norm
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollout import Minibatch, Rollout, flatten_steps
from galampi.learning.torch_switches import uses_default_switches


class Losses(NamedTuple):
    """Loss terms without their coefficients, as means over the valid rows of a minibatch; NaN if no row is valid."""

    policy_loss: float = math.nan
    value_loss: float = math.nan
    entropy: float = math.nan  # In nats.
    approx_kl: float = math.nan  # NaN for A2C, whose only step starts from the policy that acted.
    clip_fraction: float = math.nan


@uses_default_switches
class Learner:
    """Actor-critic learner with A2C (Mnih et al. 2016, Algorithm S3, synchronous) or PPO (Schulman et al. 2017).

    An optimizer step is `compute_gradient`, `apply_gradient` and `refresh`. Between these calls the exchange with
    other ranks may change `gradient` or `message`.

    Attributes:
        policy: Network, with its normalisation and random generator.
        num_steps: Optimizer steps per rollout.
        z: [P + M] float32 on the host: parameters, then statistics of the normalisation.
        parameters: [P] first part of `z`.
        message: Vector that ranks average. It holds `z` and the moments of the advantages. With `num_ranks` > 1 it also
            holds a sketch of the last gradient, and with PPO both moments of the optimizer. Sharing only the first
            moment would give huge steps for inputs that only other ranks have seen.
        num_exact: Number of values at the end of `message` that must not be compressed: all but the parameters.
        gradient: [P + M + 2] float32 on the host: the gradient, then the batch means for the running statistics of
            normalisation and advantages, so that allreduce averages these too.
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
    ) -> None:
        """Create a learner for the spaces of one simulator; `TrainablePolicy` describes the seeds.

        The learning rate may depend on `total_simulators`, the number of simulators on all ranks. With `num_ranks` > 1,
        steps are scaled to match an allreduce over that many ranks; see `apply_gradient`. Raise UserError if a space is
        not supported, or does not fit the network.
        """
        self._settings = settings = job.learner
        # By default cuDNN rounds the factors in float32 convolutions to 10 bits.
        torch.backends.cudnn.allow_tf32 = False
        encoding = Encoding(observation_space)
        num_extra = AdvantageMoments.SIZE + (SKETCH_SIZE if num_ranks > 1 else 0)
        self.policy = TrainablePolicy(
            job.network,
            encoding,
            action_space,
            seed=seed,
            device=torch.device(device),
            precision=getattr(torch, precision),
            action_seed=action_seed,
            scales_actions=job.environment.scale_actions,
            normalized=choose_normalized(job, encoding),
            num_extra=num_extra,
        )
        flat = self.policy.parameters
        size, moments_at = flat.num_parameters, flat.z.size + num_extra
        self.z, self.parameters = flat.z, flat.z[:size]
        self.gradient = flat.gradient[: self.z.size + AdvantageMoments.SIZE]
        self._gradient = self.gradient[:size]
        self._optimizer = Optimizer(
            settings, self.parameters, self.gradient[:size], flat.vector[moments_at:].reshape(2, size)
        )
        advantages, self._sketch = slice(self.z.size, self.gradient.size), slice(self.gradient.size, moments_at)
        self._advantages = AdvantageMoments(flat.vector[advantages], self.gradient[advantages])
        self._ratio = GradientRatio(num_ranks, self.gradient[:size], flat.vector[self._sketch], self._optimizer.decay)
        # PPO's repeated steps overfit a rank's own rollout unless ranks share the optimizer state. A2C takes one step.
        shares_optimizer = num_ranks > 1 and job.num_optimizer_steps > 1
        self.message = flat.vector if shares_optimizer else flat.vector[:moments_at]
        self.num_exact = self.message.size - size
        is_centralized = settings.centralize_gradients
        if is_centralized == "auto":
            is_centralized = settings.optimizer == "rmsprop" and has_large_convolutions(job.network, encoding)
        self._centralized = flat.gradient_views[: len(self.policy.trunk.blocks)] if is_centralized else []
        self._divergence = DivergenceCheck(job)
        self._total_simulators = total_simulators
        self._num_minibatches, self.num_steps = job.num_minibatches, job.num_optimizer_steps
        # Minibatches have one of two sizes, and reuse their memory.
        self._activations_for = cache(self.policy.trunk.new_activations)
        self.explained_variance = self.step_norm = math.nan

    def learning_rate(self, fraction_done: float) -> float:
        """Return the scheduled learning rate after a fraction in [0, 1] of the job's env steps."""
        return schedules.learning_rate(self._settings, self._total_simulators, fraction_done)

    def minibatches(self, rollout: Rollout) -> Iterator[Minibatch]:
        """Yield the minibatch of each optimizer step, with activations of the current parameters.

        With a single step (A2C) it is the whole rollout with its stored activations. After the first minibatch the
        collector may overwrite the rollout.
        """
        settings, policy = self._settings, self.policy
        policy.normalization.write_gradient()
        ends = rollout.terminated, rollout.truncated
        advantages = gae(rollout.rewards, rollout.values, *ends, settings.gamma, settings.gae_lambda)
        values = rollout.values[:-1][rollout.valid]
        self._divergence.check(values)
        self.explained_variance = explained_variance(values, values + advantages[rollout.valid])
        whole = Minibatch.from_rollout(rollout, advantages)
        if self.num_steps == 1:
            yield whole
            return
        # Keep the statistics of acting, so that only the parameters change the probability ratio.
        observations, statistics = flatten_steps(rollout.observations[:-1]).copy(), policy.normalization.statistics
        for _ in range(settings.num_epochs):
            for rows, batch in whole.split(self._num_minibatches, policy.generator):
                batch.activations.extend(self._activations_for(len(rows)))
                policy.trunk.encode(observations.take(rows, 0), batch.activations[0], statistics)
                policy.trunk.forward(batch.activations)
                yield batch

    def compute_gradient(self, batch: Minibatch, fraction_done: float = 0.0) -> Losses:
        """Write the gradient of the mean loss of the valid rows into `gradient`, and return its terms.

        `fraction_done`, the fraction in [0, 1] of the job's env steps, drives the schedule of the entropy coefficient.
        """
        settings, num_valid = self._settings, batch.num_valid
        weight = batch.valid / max(num_valid, 1)
        advantage = batch.advantage
        if settings.normalize_advantages:
            advantage = self._advantages.normalized(advantage, weight, settings.min_advantage_std)
        old_log_prob = weight[:0] if batch.old_log_prob is None else batch.old_log_prob
        entropy_coefficient = schedules.entropy_coefficient(settings, fraction_done)
        constants = settings.clip_range or math.inf, settings.value_coefficient, entropy_coefficient
        terms = np.empty(len(Losses._fields))

        def loss_gradient(outputs: np.ndarray, values: np.ndarray, log_std: np.ndarray) -> tuple[Any, Any, Any]:
            likelihood = self.policy.actions.likelihood(masked(outputs, batch.masks), log_std, batch.actions)
            rows = values, old_log_prob, advantage, batch.target, weight
            grad_outputs, grad_values, grad_log_std = total_loss(*likelihood, *rows, *constants, len(log_std), terms)
            return grad_outputs if batch.masks is None else grad_outputs * batch.masks, grad_values, grad_log_std

        self.policy.network.backward(batch.activations, loss_gradient, batch.memory)
        return Losses(*terms.tolist()) if num_valid else Losses()

    def compare_gradient(self, message: np.ndarray) -> None:
        """Take the gradient sketch from another rank's `message`, for the estimate of `gradient_ratio`."""
        if self._ratio.num_ranks > 1:
            self._ratio.receive(message[self._sketch])

    def apply_gradient(self, learning_rate: float, scale: float = 1.0) -> float:
        """Clip `gradient` by its norm and take one optimizer step on `z`; `refresh` must follow.

        If ranks average parameters, the optimizer gets r times the gradient and 1 / r times the learning rate, with
        r = `gradient_ratio`. Second moments, epsilon and clipping then act as they do with allreduce, and the mean
        step of all ranks equals the step of allreduce.

        `scale` is a factor on the steps of parameters and normalisation. Return the norm of the gradient before
        clipping; raise UserError if it is not finite.
        """
        centralize(self._centralized)
        gradient_norm = norm(self._gradient)
        if not math.isfinite(gradient_norm):
            raise UserError(
                f"the norm of the gradient is {gradient_norm}: training has diverged; the learning rate "
                f"({learning_rate:g}) may be too high, rewards may be too large (see learner.reward_scale and "
                "learner.normalize_returns), or your own network may return NaN or infinity"
            )
        ratio = self.gradient_ratio
        clip = min(1.0, self._settings.max_grad_norm / (ratio * gradient_norm)) if gradient_norm else 1.0
        self._ratio.measure(clip)
        self.step_norm = self._optimizer.step(learning_rate * scale / ratio, gradient_scale=ratio * clip)
        self.policy.actions.clamp_log_std(self.policy.log_std, learning_rate)
        self.policy.normalization.step(scale)
        self._advantages.step()
        return gradient_norm

    def refresh(self) -> None:
        """Copy the current parameters to the network. The collector refreshes the normalisation once per rollout."""
        self.policy.parameters.refresh()

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state for a checkpoint: parameters, optimizer, statistics, generator and `constants`."""
        state = {name: values.copy() for name, values in self._arrays().items()} | self._optimizer.state()
        state["generator"] = self.policy.generator.get_state().numpy().copy()
        if len(self.constants):
            state["constants"] = self.constants
        return state

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`; raise UserError if it belongs to another network.

        Only `z` is required: checkpoints of earlier releases and stored policies lack some of the other parts.
        """
        if np.shape(state["z"]) != self.z.shape:
            stored = np.size(state["z"])
            raise UserError(f"the checkpoint holds {stored} parameters and statistics; this job needs {self.z.size}")
        state = {**self.state(), **state}
        for name, values in self._arrays().items():
            values[:] = state[name]
        self._optimizer.load_state(state)
        self.policy.generator.set_state(torch.from_numpy(np.array(state["generator"], np.uint8)))
        if "constants" in state:
            self.constants = state["constants"]
        self.refresh()
        self.policy.normalization.refresh()

    def _arrays(self) -> dict[str, np.ndarray]:
        return {"z": self.z, "advantage_moments": self._advantages.moments, "gradient_ratio": self._ratio.means}

    @property
    def gradient_ratio(self) -> float:
        """Norm of the mean gradient of all ranks over the norm of this rank's gradient; 1 if it is not measured."""
        return self._ratio.value

    @property
    def constants(self) -> np.ndarray:
        """Buffers of a user-defined network as bytes, [C] uint8; empty for built-in networks."""
        return self.policy.trunk.constants

    @constants.setter
    def constants(self, values: np.ndarray) -> None:
        self.policy.trunk.load_constants(values)
