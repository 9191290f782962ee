"""Learner of one rank for A2C and PPO: minibatches, gradient and optimizer step."""

import math
from collections.abc import Iterator, Mapping
from copy import deepcopy
from functools import cache
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np
import torch

from galampi.environments.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job import Job
from galampi.learning.actions import masked
from galampi.learning.advantages import gae
from galampi.learning.gradient_ratio import SKETCH_SIZE, GradientRatio
from galampi.learning.losses import explained_variance, total_loss
from galampi.learning.networks.architectures import has_large_convolutions
from galampi.learning.normalization import AdvantageMoments, normalized_columns
from galampi.learning.optimizer import Optimizer, centralize, norm
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollout import Minibatch, Rollout
from galampi.learning.torch_switches import uses_default_switches


class Losses(NamedTuple):
    """Means over the valid rows of a minibatch, without coefficients; NaN if there is none."""

    policy_loss: float = math.nan
    value_loss: float = math.nan
    entropy: float = math.nan  # In nats.
    approx_kl: float = math.nan  # NaN for A2C, whose only step starts from the policy that acted.
    clip_fraction: float = math.nan


@uses_default_switches
class Learner:
    """Actor-critic learner with A2C (Mnih et al. 2016, Algorithm S3, synchronous) or PPO (Schulman et al. 2017).

    An optimizer step is `compute_gradient`, `apply_gradient` and `refresh`. Between these calls other ranks may change
    `gradient` or `message`.

    Attributes:
        policy: Network, with its normalisation and random numbers.
        num_steps: Optimizer steps per rollout.
        z: [P + M] float32 on the host: parameters, then statistics of the normalisation.
        parameters: [P] first part of `z`.
        message: Vector that ranks average. It holds `z` and the moments of the advantages; if steps match allreduce,
            also a sketch of the last gradient, and with PPO both moments of the optimizer. A shared first moment over a
            rank's own second one would give huge steps for inputs that only other ranks have seen.
        num_exact: Number of values at the end of `message` that must not be rounded: all but the parameters.
        gradient: [P + M + 2] float32 on the host: the gradient, then the means that the statistics move to.
        explained_variance: Share of the variance of the last rollout's returns that its values explain.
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
        """Create a learner for the spaces of one simulator; `Policy` describes the seeds.

        The learning rate may depend on `total_simulators`, the number of simulators on all ranks. If the steps of
        several ranks together must match a step with their mean gradient, `num_ranks` is their number. Raise UserError
        if a space is not supported, or does not fit the network.
        """
        self._settings = settings = job.learner
        # By default cuDNN rounds the factors in float32 convolutions to 10 bits.
        torch.backends.cudnn.allow_tf32 = False
        encoding = Encoding(observation_space)
        columns = normalized_columns(encoding, settings)
        if columns is not None:
            encoding = encoding.normalized()
        elif settings.normalize_observations is True:
            kind = "images" if encoding.is_image else "only discrete values, bits and images"
            raise UserError(
                f"learner.normalize_observations does nothing: observations of {job.environment.id} are {kind}, which "
                "need none"
            )
        num_extra = AdvantageMoments.SIZE + (SKETCH_SIZE if num_ranks > 1 else 0)
        self.policy = TrainablePolicy(
            job.network,
            encoding,
            action_space,
            seed=seed,
            device=torch.device(device),
            precision=getattr(torch, precision),
            action_seed=action_seed,
            normalized_columns=columns,
            normalizes_returns=job.normalizes_returns,
            variance_epsilon=settings.variance_epsilon,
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
        # Steps that reuse a rollout pull each rank towards its own rows, unless the optimizer is shared. A2C's do not.
        shares_optimizer = num_ranks > 1 and job.num_optimizer_steps > 1
        self.message = flat.vector if shares_optimizer else flat.vector[:moments_at]
        self.num_exact = self.message.size - size
        is_centralized = settings.centralize_gradients
        if is_centralized == "auto":
            is_centralized = settings.optimizer == "rmsprop" and has_large_convolutions(job.network, encoding)
        self._centralized = flat.gradient_views[: len(self.policy.trunk.blocks)] if is_centralized else []
        self._base_learning_rate = settings.scaled_learning_rate(total_simulators)
        self._num_minibatches, self.num_steps = job.num_minibatches, job.num_optimizer_steps
        # Minibatches have one of two sizes, and reuse their memory.
        self._activations_for = cache(self.policy.trunk.new_activations)
        self.explained_variance = self.step_norm = math.nan

    def learning_rate(self, progress: float) -> float:
        """Return the learning rate at `progress`, the fraction in [0, 1] of the job's env steps."""
        is_linear = self._settings.learning_rate_schedule == "linear"
        return self._base_learning_rate * (1 - progress if is_linear else 1)

    def entropy_coefficient(self, progress: float) -> float:
        """Return the coefficient of the entropy at `progress`, the fraction in [0, 1] of the job's env steps."""
        is_linear = self._settings.entropy_coefficient_schedule == "linear"
        return self._settings.entropy_coefficient * (1 - progress if is_linear else 1)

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
        self.explained_variance = explained_variance(values, values + advantages[rollout.valid])
        whole = Minibatch.whole(rollout, advantages)
        if self.num_steps == 1:
            yield whole
            return
        whole = whole._replace(activations=[deepcopy(whole.activations[0])])
        for _ in range(settings.num_epochs):
            for batch in whole.parts(self._num_minibatches, policy.generator):
                batch.activations.extend(self._activations_for(len(batch.valid))[1:])
                policy.trunk.forward(batch.activations)
                yield batch

    def compute_gradient(self, batch: Minibatch, progress: float = 0.0) -> Losses:
        """Write the gradient of the mean loss of the valid rows into `gradient`, and return its terms.

        `progress`, the fraction in [0, 1] of the job's env steps, may change the coefficient of the entropy.
        """
        settings, num_valid = self._settings, batch.num_valid
        weight = batch.valid / max(num_valid, 1)
        advantage = batch.advantage
        if settings.normalize_advantages:
            advantage = self._advantages.normalized(advantage, weight, settings.min_advantage_std)
        old_log_prob = weight[:0] if batch.old_log_prob is None else batch.old_log_prob
        constants = settings.clip_range or math.inf, settings.value_coefficient, self.entropy_coefficient(progress)
        terms = np.empty(len(Losses._fields))

        def loss_gradient(outputs: np.ndarray, values: np.ndarray, free: np.ndarray) -> tuple[Any, Any, Any]:
            found = self.policy.actions.likelihood(masked(outputs, batch.masks), free, batch.actions)
            rows = values, old_log_prob, advantage, batch.target, weight
            by_outputs, by_values, by_free = total_loss(*found, *rows, *constants, len(free), terms)
            return by_outputs if batch.masks is None else by_outputs * batch.masks, by_values, by_free

        self.policy.network.backward(batch.activations, loss_gradient, batch.memory)
        return Losses(*terms.tolist()) if num_valid else Losses()

    def compare_gradient(self, message: np.ndarray) -> None:
        """Use another rank's `message` for the estimate of `gradient_ratio`."""
        if self._ratio.num_ranks > 1:
            self._ratio.receive(message[self._sketch])

    def apply_gradient(self, learning_rate: float, scale: float = 1.0) -> float:
        """Clip `gradient` by its norm and take one optimizer step on `z`; `refresh` must follow.

        If ranks average parameters, the optimizer gets r times the gradient and 1 / r times the learning rate, with
        r = `gradient_ratio`. Its mean squares, its epsilon and the clip are then those of a learner that averages
        gradients, and the mean step of all ranks is the step of that learner.

        `scale` is a factor on the steps of parameters and normalisation. Return the norm of the gradient before the
        clip; raise UserError if it is not finite.
        """
        centralize(self._centralized)
        length = norm(self._gradient)
        if not math.isfinite(length):
            raise UserError(
                f"the norm of the gradient is {length}: training has diverged; the learning rate, {learning_rate:g}, "
                "may be too high, rewards too large (learner.reward_scale, learner.normalize_returns), or a network of "
                "your own may return numbers that are not finite"
            )
        ratio = self.gradient_ratio
        clip = min(1.0, self._settings.max_grad_norm / (ratio * length)) if length else 1.0
        self._ratio.measure(clip)
        self.step_norm = self._optimizer.step(learning_rate * scale / ratio, gradient_scale=ratio * clip)
        self.policy.actions.limit(self.policy.free_parameters, learning_rate)
        self.policy.normalization.step(scale)
        self._advantages.step()
        return length

    def refresh(self) -> None:
        """Use the current parameters in the network. The collector refreshes the normalisation, once a rollout."""
        self.policy.parameters.refresh()

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of parameters, optimizer, statistics, random numbers, and constants of your own network."""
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
            raise UserError(f"the checkpoint holds {stored} parameters; this job's network has {self.z.size}")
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
        """Buffers of your own network as bytes, [C] uint8; empty for built-in networks."""
        return self.policy.trunk.constants

    @constants.setter
    def constants(self, values: np.ndarray) -> None:
        self.policy.trunk.load_constants(values)
