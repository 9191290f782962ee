"""Learner of one rank for A2C and PPO: loss, gradient and optimizer step."""

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi.environments.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job import Job
from galampi.learning.actions import masked
from galampi.learning.advantages import gae
from galampi.learning.architectures import has_large_convolutions
from galampi.learning.match_allreduce import MOMENTUM, GradientRatio, PpoCorrections, centralize
from galampi.learning.normalization import Normalization, normalized_columns
from galampi.learning.optimizer import Optimizer
from galampi.learning.parameters import lerp
from galampi.learning.policy import Policy
from galampi.learning.rollout import Minibatch, Rollout

REFERENCE_SIMULATORS = 16
"""Number of simulators to which a learning rate refers."""
_MEASURE_ALL, _MEASURE_EVERY = 100, 20
"""The gradient ratio is measured with the first 100 gradients, then with every 20th."""


@dataclass(frozen=True)
class Losses:
    """Means over the valid rows of a rollout, without coefficients.

    Attributes:
        policy_loss: -log pi(a) A.
        value_loss: (R - V)^2.
        entropy: Entropy of the policy, in nats.
    """

    policy_loss: float
    value_loss: float
    entropy: float


class Learner:
    """Actor-critic learner with A2C (Mnih et al. 2016, Algorithm S3, synchronous) or PPO (Schulman et al. 2017).

    Other ranks may change the parameters between two updates.

    Attributes:
        policy: Network.
        num_steps: Optimizer steps per update.
        generator: Random numbers of the actions.
        normalization: Normalisation of observations and rewards.
        z: [P + M] float32 on the host: parameters, then moments of the normalisation. Call `refresh` after a change.
        parameters: [P] first part of `z`.
        moments: [M] last part of `z`.
        gradient: [P + M] float32 on the host, written by `compute_gradient`.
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
        """Create a learner for the spaces of one simulator.

        The learning rate may depend on `total_simulators`, the number of simulators on all ranks. The initial
        parameters depend on `seed`, which is the same on all ranks, and the actions on `action_seed`, which is not. If
        the steps of several ranks together must match a step with their mean gradient, `num_ranks` is their number.
        Raise UserError if a space is not supported, or does not fit the network.
        """
        self._settings = settings = job.learner
        # By default cuDNN rounds the factors in float32 convolutions to 10 bits.
        torch.backends.cudnn.allow_tf32 = False
        encoding = Encoding(observation_space)
        columns = normalized_columns(encoding, settings)
        if columns is not None:
            encoding = encoding.normalized()
        elif settings.normalize_observations is True:
            kind = "images" if encoding.is_image else "no numbers but numbers out of sets, bits and images"
            raise UserError(
                f"learner.normalize_observations does nothing: observations of {job.environment.id} are {kind}, which "
                "need none"
            )
        returns = settings.normalize_returns
        if returns == "auto":
            returns = not clips_rewards(job) and settings.reward_scale == 1
        self.policy = Policy(
            job.network,
            encoding,
            action_space,
            seed=seed,
            device=torch.device(device),
            precision=getattr(torch, precision),
            num_more=Normalization.size(columns, returns=returns),
        )
        self.z = self.policy.parameters.z
        self.gradient = self.policy.parameters.gradient
        num_parameters = self.policy.parameters.num_parameters
        self.parameters, self.moments = self.z[:num_parameters], self.z[num_parameters:]
        self.normalization = Normalization(columns, self.moments, self.gradient[num_parameters:], returns=returns)
        self._gradient = self.gradient[:num_parameters]
        self._optimizer = Optimizer(settings, self.parameters, self._gradient, MOMENTUM if num_ranks > 1 else 0.0)
        self._centralized: list[torch.Tensor] = []
        if num_ranks > 1 and settings.optimizer == "rmsprop" and has_large_convolutions(job.network, encoding):
            self._centralized = self.policy.parameters.gradient_views[: len(self.policy.trunk.blocks)]
        self._base_learning_rate = settings.learning_rate
        if settings.learning_rate_scaling == "sqrt":
            self._base_learning_rate *= math.sqrt(total_simulators / REFERENCE_SIMULATORS)
        # A recurrent policy needs all steps of a simulator in one minibatch.
        num_parts = job.environment.num_envs * (settings.rollout_length if job.network.recurrent == "none" else 1)
        self._num_minibatches = min(settings.num_minibatches, num_parts)
        self.num_steps = settings.num_epochs * self._num_minibatches
        self._ratio = GradientRatio(num_ranks)
        self._ppo = PpoCorrections(num_ranks)
        self._num_gradients = 0
        entropy = np.random.SeedSequence(action_seed).generate_state(1, np.uint64)
        self.generator = torch.Generator().manual_seed(int(entropy[0]))

    def learning_rate(self, progress: float) -> float:
        """Return the learning rate at `progress`, the fraction in [0, 1] of the job's env steps."""
        is_linear = self._settings.learning_rate_schedule == "linear"
        return self._base_learning_rate * (1 - progress if is_linear else 1)

    def entropy_coefficient(self, progress: float) -> float:
        """Return the coefficient of the entropy at `progress`, the fraction in [0, 1] of the job's env steps."""
        is_linear = self._settings.entropy_coefficient_schedule == "linear"
        return self._settings.entropy_coefficient * (1 - progress if is_linear else 1)

    def encode(self, observations: np.ndarray, out: torch.Tensor) -> None:
        """Write encoded observations [N, ...] as input of the network."""
        self.policy.trunk.encode(self.normalization.normalized(observations), out)

    @contextmanager
    def scaled_update(self, progress: float) -> Iterator[None]:
        """Enclose the optimizer steps of an update; if there are several, scale their sum to match allreduce."""
        scale = self._ppo.update_scale(progress)
        start = self.parameters.copy() if self.num_steps > 1 and scale != 1 else None
        yield
        if start is not None:
            lerp(self.parameters, start, 1 - scale)

    def minibatches(self, rollout: Rollout) -> Iterator[Minibatch]:
        """Yield the minibatch of each optimizer step for a rollout of the current parameters.

        Call `refresh` between two steps. With a single one (A2C) it is the whole rollout with its stored activations.
        """
        settings, policy = self._settings, self.policy
        ends = rollout.terminated, rollout.truncated
        advantages = gae(rollout.rewards, rollout.values, *ends, settings.gamma, settings.gae_lambda)
        whole = Minibatch.whole(rollout, advantages)
        if self.num_steps == 1:
            yield whole
            return
        assert rollout.outputs is not None
        outputs = masked(rollout.outputs[: len(whole.valid)], whole.masks)
        with np.errstate(all="ignore"):
            old = policy.actions.likelihood(outputs, policy.free_parameters, whole.actions)
        whole = replace(whole, old_log_prob=old.log_prob)
        if self._ratio.num_ranks > 1:
            is_shared = len(policy.trunk.networks) == 1
            target = self._ppo.value_targets(whole.target, whole.advantage, whole.valid, is_shared=is_shared)
            whole = replace(whole, target=target)
        for _ in range(settings.num_epochs):
            yield from whole.parts(self._num_minibatches, policy, self.generator)

    def compute_gradient(self, batch: Minibatch, progress: float = 0.0) -> Losses:
        """Write the gradient of the loss into `gradient`.

            L = sum over valid rows of [-log pi(a) A - c_H H + c_V (R - V)^2] / number of valid rows
            A = R - V, constant in the first term

        With several steps per update, the first term is -min(q A, clip(q, 1 - c, 1 + c) A) with q = pi(a) / pi_old(a)
        and c = `clip_range` (Schulman et al. 2017, equation 7). Ranks that match allreduce have a KL penalty in the
        place of the clip: -q A + beta (q log q - q + 1). For q = 1 all three have the same gradient.

        `progress`, the fraction in [0, 1] of the job's env steps, may change c_H. Return the three terms, which are NaN
        without valid rows.
        """
        self.normalization.write_gradient()
        weight = batch.valid / max(batch.num_valid, 1)
        self._num_gradients += 1
        is_measured = self._num_gradients <= _MEASURE_ALL or self._num_gradients % _MEASURE_EVERY == 0
        if self._ratio.num_ranks == 1 or not is_measured:
            return self._backward(batch, weight, progress)
        half = batch.valid * batch.in_first_half
        self._backward(batch, half / max(half.sum(), 1), progress)
        gradient_of_half = torch.from_numpy(self._gradient).clone()
        losses = self._backward(batch, weight, progress)
        self._ratio.measure(gradient_of_half, torch.from_numpy(self._gradient), self._settings.max_grad_norm)
        return losses

    @np.errstate(all="ignore")  # `apply_gradient` reports numbers that are not finite.
    def _backward(self, batch: Minibatch, weight: np.ndarray, progress: float) -> Losses:
        """Write the gradient of the loss for rows with weights [N] that sum to 1, and return the terms of the loss."""
        settings, policy = self._settings, self.policy
        advantage = batch.advantage
        if settings.normalize_advantages:
            advantage = advantage - (weight * advantage).sum()
            advantage /= max(np.sqrt((weight * advantage**2).sum()), settings.min_advantage_std)
        terms: list[float] = []

        def loss_gradient(outputs: np.ndarray, values: np.ndarray, free: np.ndarray) -> tuple[Any, Any, Any]:
            found = policy.actions.likelihood(masked(outputs, batch.masks), free, batch.actions)
            gain, by_log_prob = advantage * found.log_prob, advantage
            if batch.old_log_prob is not None:
                log_ratio = found.log_prob - batch.old_log_prob
                ratio = np.exp(log_ratio)
                gain = by_log_prob = advantage * ratio
                if settings.clip_range and self._ratio.num_ranks > 1:
                    # Like the clip, the penalty allows the same change for small and large advantages.
                    beta = self._ppo.kl_coefficient(settings.clip_range) * np.sqrt((weight * advantage**2).sum())
                    by_log_prob = gain - beta * ratio * log_ratio
                    gain = by_log_prob + beta * (ratio - 1)
                elif settings.clip_range:
                    clipped = advantage * ratio.clip(1 - settings.clip_range, 1 + settings.clip_range)
                    by_log_prob = np.where(gain <= clipped, gain, 0)
                    gain = np.minimum(gain, clipped)
            error = values - batch.target
            terms.extend((np.array([-gain, error**2, found.entropy]) * weight).sum(1).tolist())
            of_entropy = self.entropy_coefficient(progress) * found.entropy_gradient
            gradient = -weight[:, None] * (by_log_prob[:, None] * found.log_prob_gradient + of_entropy)
            by_outputs, by_free = gradient[:, : outputs.shape[1]], gradient[:, outputs.shape[1] :].sum(0)
            if batch.masks is not None:
                by_outputs = np.where(batch.masks, by_outputs, 0)
            return by_outputs, 2 * settings.value_coefficient * weight * error, by_free

        policy.backward(batch.activations, loss_gradient, batch.memory)
        return Losses(*terms) if batch.num_valid else Losses(math.nan, math.nan, math.nan)

    def apply_gradient(self, learning_rate: float, scale: float = 1.0) -> float:
        """Clip `gradient` by its norm and take one optimizer step on `z`; `refresh` must follow.

        If ranks average parameters, the optimizer gets r times the gradient and 1 / r times the learning rate, with
        r = `gradient_ratio`. Its mean squares, its epsilon and the clip are then those of a learner that averages
        gradients, and the mean step of all ranks is the step of that learner.

        `scale` is a factor on the steps of parameters and moments. Return the norm of the gradient before the clip;
        raise UserError if it is not finite.
        """
        centralize(self._centralized)
        norm = float(torch.linalg.vector_norm(torch.from_numpy(self._gradient)))
        if not math.isfinite(norm):
            raise UserError(
                f"the norm of the gradient is {norm}: training has diverged; the learning rate, {learning_rate:g}, may "
                "be too high, rewards too large (learner.reward_scale, learner.normalize_returns), or a network of "
                "your own may return numbers that are not finite"
            )
        ratio, max_norm = self.gradient_ratio, self._settings.max_grad_norm
        clip = min(1.0, max_norm / (ratio * norm)) if norm else 1.0
        self._optimizer.step(learning_rate * scale / ratio, gradient_scale=ratio * clip)
        self.normalization.step(scale)
        return norm

    def refresh(self) -> None:
        """Use the current `z` in the network and the normalisation."""
        self.policy.parameters.refresh()
        self.normalization.refresh()

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of parameters, optimizer, random numbers, and constants of your own network."""
        state = {"z": self.z.copy(), **self._optimizer.state(), "generator": self.generator.get_state().numpy().copy()}
        if self._ratio.num_ranks > 1:
            state["gradient_ratio"] = self._ratio.sums.copy()
        if len(self.constants):
            state["constants"] = self.constants
        return state

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`; raise UserError if it belongs to another network."""
        if np.shape(state["z"]) != self.z.shape:
            stored = np.size(state["z"])
            raise UserError(f"the checkpoint holds {stored} parameters; this job's network has {self.z.size}")
        self.z[:] = state["z"]
        self._optimizer.load_state(state)
        self.generator.set_state(torch.from_numpy(np.array(state["generator"], np.uint8)))
        if self._ratio.num_ranks > 1 and "gradient_ratio" in state:
            self._ratio.sums[:] = state["gradient_ratio"]
        if "constants" in state:
            self.constants = state["constants"]
        self.refresh()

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


def clips_rewards(job: Job) -> bool:
    """Return whether rewards are clipped to [-1, 1]; by default only for Atari games."""
    clip = job.learner.clip_rewards
    return job.environment.is_atari if clip == "auto" else clip
