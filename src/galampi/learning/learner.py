"""Learner of one rank for A2C and PPO: minibatches, gradient and optimizer step."""

import math
from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi.errors import UserError
from galampi.job import Job
from galampi.job.user_modules import explain_user_errors
from galampi.learning import optimizer, schedules
from galampi.learning.accelerators import choose
from galampi.learning.accelerators.vectors import norm
from galampi.learning.advantages import explained_variance, gae
from galampi.learning.centered_steps import CenteredSteps
from galampi.learning.divergence import DivergenceCheck, describe_divergence
from galampi.learning.flat_vector import Part, count_values
from galampi.learning.gradient import Gradient
from galampi.learning.gradient_ratio import SKETCH_SIZE, GradientRatio
from galampi.learning.kl_limit import KlLimit
from galampi.learning.networks.architectures import has_large_convolutions
from galampi.learning.normalization.advantage_moments import AdvantageMoments
from galampi.learning.optimizer import Optimizer, centralize
from galampi.learning.own_objective import buffers_of, find_bonus, find_info_keys, make_objective
from galampi.learning.own_optimizer import OwnOptimizer
from galampi.learning.policy import TrainablePolicy, make_network
from galampi.learning.rollout import Losses, Minibatch, Rollout
from galampi.learning.torch_state import from_bytes, to_bytes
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
        message: Vector that ranks average: `parameters` and the running moments. With `num_ranks` > 1 it also holds a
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
        is not. The learning rate may depend on `total_simulators`, the number of simulators on all ranks. With
        `num_ranks` > 1, steps are scaled to match an allreduce over that many ranks; see `apply_gradient`. Without
        `accelerates`, plain torch computes everything.
        """
        self._job, self._total_simulators = job, total_simulators
        self._settings = settings = job.learner
        self.num_steps = job.num_optimizer_steps
        # By default cuDNN rounds the factors in float32 convolutions to 10 bits.
        torch.backends.cudnn.allow_tf32 = False
        network = make_network(job, observation_space, action_space, seed)
        self.objective = make_objective(job, network, seed)
        self.bonus, self.info_keys = find_bonus(job, self.objective), find_info_keys(job, self.objective)
        named = [*self.objective.named_parameters("objective"), *network.named_parameters()]
        self._optimizer = (
            OwnOptimizer(settings, named, settings.scaled_learning_rate(total_simulators))
            if ":" in settings.optimizer
            else Optimizer(settings, named, choose.optimizer_step() if accelerates else optimizer.take_step)
        )
        reserved: dict[Part, int] = {
            "objective": count_values(self.objective.parameters()),
            "kl_limit": int(settings.max_kl > 0),
            "advantages": AdvantageMoments.SIZE,
            "sketch": SKETCH_SIZE if num_ranks > 1 else 0,
            "optimizer": self._optimizer.num_moments,
        }
        self.policy = TrainablePolicy(
            job,
            network,
            action_seed=action_seed,
            device=device,
            precision=precision,
            reserved=reserved,
            accelerates=accelerates,
        )
        vector = self.policy.vector
        vector.attach("objective", self.objective.parameters())
        self.policy.attachments.watch(f"learner.objective is {settings.objective!r}", self.objective)
        self._optimizer.attach(vector)
        self.z, self.parameters = self.policy.z, vector.values("objective", "policy")
        self.gradient = vector.gradient("objective", "advantages")
        # PPO's repeated steps overfit a rank's own rollout unless ranks share the optimizer state. A2C takes one step.
        self.message = vector.values("objective", "optimizer" if num_ranks > 1 and self.num_steps > 1 else "sketch")
        self.num_exact = self.message.size - self.parameters.size
        self._of_parameters = vector.gradient("objective", "policy")
        self._advantages = AdvantageMoments(vector.values("advantages"), vector.gradient("advantages"))
        self._kl_limit = KlLimit(settings.max_kl, vector.values("kl_limit"), vector.gradient("kl_limit"))
        self._ratio = GradientRatio(num_ranks, self._of_parameters, vector.values("sketch"), self._optimizer.decay)
        definition = Gradient(self.policy, self.objective)
        self._compute_gradient = (choose.gradient(definition) if accelerates else definition).compute
        is_centralized = settings.centralize_gradients
        if is_centralized == "auto":
            is_centralized = settings.optimizer == "rmsprop" and has_large_convolutions(job.network, network.encoding)
        self._centralized = [vector.gradients[each] for each in network.trunks.parameters() if is_centralized]
        has_images = bool(self.policy.normalization.normalized.images)
        centers_steps = has_images if settings.center_steps == "auto" else settings.center_steps
        self._centered = CenteredSteps(network, vector) if centers_steps else None
        self._divergence = DivergenceCheck(job, has_bonus=self.bonus is not None)
        # Minibatches have one of two sizes, and reuse their memory.
        self._activations_for = cache(self.policy.trunk.new_activations)
        self.explained_variance = self.step_norm = math.nan

    def learning_rate(self, fraction_done: float) -> float:
        """Return the learning rate after a fraction in [0, 1] of the job's env steps: the scheduled one, or less."""
        return self._kl_limit.factor * schedules.learning_rate(self._settings, self._total_simulators, fraction_done)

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
        # Keep the statistics of acting, so that only the parameters change the probability ratio.
        observed, statistics = policy.observed(rollout, copies=self.num_steps > 1), policy.normalization.statistics
        whole = Minibatch.from_rollout(rollout, advantages, observed)
        if self.num_steps == 1:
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
            advantages = self._advantages.normalized(advantages, batch.valid, self._settings.min_advantage_std)
        losses = Losses()
        if batch.num_valid:
            losses = self._compute_gradient(batch, advantages, fraction_done)
            self._kl_limit.measure(losses.approx_kl)
        else:
            self._of_parameters[:] = 0
        self.policy.attachments.restore()
        return losses

    def compare_gradient(self, message: np.ndarray) -> None:
        """Take the gradient sketch from another rank's `message`, for the estimate of `gradient_ratio`."""
        if self._ratio.num_ranks > 1:
            self._ratio.receive(message[self.policy.vector.span("sketch")])

    def apply_gradient(self, learning_rate: float, scale: float = 1.0) -> float:
        """Clip `gradient` by its norm and take one optimizer step; `refresh` must follow.

        If ranks average parameters, the optimizer gets r times the gradient and 1 / r times the learning rate, with
        r = `gradient_ratio`. Second moments, epsilon and clipping then act as they do with allreduce, and the mean
        step of all ranks equals the step of allreduce.

        `scale` is a factor on the steps of parameters and normalisation. Return the norm of the gradient before
        clipping; raise UserError if it is not finite.
        """
        self.policy.normalization.step(scale)
        if self.policy.normalization.is_off_center:
            self._of_parameters[:] = 0
        centralize(self._centralized)
        if self._centered:
            self._centered.center_gradient()
        gradient_norm = norm(self._of_parameters)
        if not math.isfinite(gradient_norm):
            raise UserError(describe_divergence(self._job, gradient_norm, learning_rate))
        ratio = self.gradient_ratio
        clip = min(1.0, self._settings.max_grad_norm / (ratio * gradient_norm)) if gradient_norm else 1.0
        self._ratio.measure(clip)
        step = partial(self._optimizer.step, learning_rate, scale, clip, ratio)
        self.step_norm = self._centered.step(step) if self._centered else step()
        self._advantages.step()
        self._kl_limit.step()
        return gradient_norm

    def refresh(self) -> None:
        """Copy the current parameters to the network's working copies."""
        self.policy.refresh()

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state for a checkpoint: parameters, optimizer, statistics, generator and `constants`.

        Arrays of float32 may be averaged over ranks; arrays of bytes may not.
        """
        state = {name: values.copy() for name, values in self._arrays().items() if values.size}
        state |= self._optimizer.state() | {"generator": self.policy.generator.get_state().numpy().copy()}
        if len(self.constants):
            state["constants"] = self.constants
        if buffers := buffers_of(self.objective):
            state["objective_buffers"] = to_bytes(buffers)
        return state

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`; raise UserError if it belongs to another network or objective.

        Only `z` is required: checkpoints of earlier releases and stored policies lack some of the other parts.
        """
        self.policy.load(state["z"], state.get("constants"))
        with explain_user_errors(f"learner.objective is {self._settings.objective!r}, which does not fit the run:"):
            for name, values in self._arrays().items():
                values[:] = np.reshape(state.get(name, values), values.shape)
            if "objective_buffers" in state and buffers_of(self.objective):
                self.objective.load_state_dict(from_bytes(state["objective_buffers"]), strict=False)
        self._optimizer.load_state(state)
        if "generator" in state:
            self.policy.generator.set_state(torch.from_numpy(np.array(state["generator"], np.uint8)))

    def _arrays(self) -> dict[str, np.ndarray]:
        return {
            "z": self.z,
            "objective": self.policy.vector.values("objective"),
            "advantage_moments": self._advantages.moments,
            "kl_limit": self._kl_limit.log_factor,
            "gradient_ratio": self._ratio.means,
            **({"centered_steps": self._centered.state} if self._centered else {}),
        }

    @property
    def gradient_ratio(self) -> float:
        """Norm of the mean gradient of all ranks over the norm of this rank's gradient; 1 if it is not measured."""
        return self._ratio.value

    @property
    def constants(self) -> np.ndarray:
        """Buffers of a user's network as bytes, [C] uint8; empty for built-in networks."""
        return self.policy.constants.to_bytes()
