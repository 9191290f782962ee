"""Draws actions from a policy's distribution or with correlated noise, and converts them for the simulators."""

import math
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor
from torch.distributions import Distribution

from galampi.errors import UserError
from galampi.job.learner_settings import RolloutPlan
from galampi.job.user_modules import explain_user_errors
from galampi.learning.actions.distributions import inside_support, interval_of, mode_of
from galampi.learning.networks.actor_critic import ActorCritic

_STEPS_OF_A_SIZE = 64
"""Mean number of env steps after which a simulator's noise gets another size."""


class Sampler:
    """Samples of the distribution for T steps of B simulators. Outputs and masks are arrays [B, num_outputs].

    Attributes:
        shape, dtype: Shape and type of one sample.
    """

    def __init__(self, network: ActorCritic, generator: torch.Generator) -> None:
        """Try the distribution; raise UserError if its samples do not fit the actions."""
        self._network, self._generator, self._actuation = network, generator, network.actuation
        self._raises = f"{network.distribution_subject}, which raises"
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            distribution = network.distribution_of(
                network.policy.weight.new_zeros(2, network.policy.out_features), None
            )
            with explain_user_errors(self._raises):
                samples = distribution.sample()
        if samples[0].numel() != self._actuation.sizes.size:
            raise UserError(
                f"{network.distribution_subject}: a sample has shape {list(samples.shape[1:])}; must be "
                f"{list(self._actuation.shape)}, for actions of {self._actuation.policy_space}"
            )
        self.shape, self.dtype = tuple(samples.shape[1:]), torch.empty(0, dtype=samples.dtype).numpy().dtype
        # Samples in [0, 1], as of a Beta distribution, are stretched to the range [-1, 1] of scaled actions.
        is_stretched = self._actuation.is_scaled & (interval_of(distribution) == (0.0, 1.0))
        self._factor = 1 + torch.from_numpy(np.asarray(is_stretched, np.int64))

    def begin(self, num_steps: int, num_envs: int) -> None:
        """Prepare the calls of `draw` for T steps of B simulators."""
        self._log_probs = np.zeros((num_steps, num_envs), np.float32)

    @torch.no_grad()
    def draw(self, t: int, outputs: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
        """Return the samples [B, *shape] of step t."""
        distribution = self._distribution(outputs, masks)
        with explain_user_errors(self._raises), _as_global_generator(self._generator):
            samples = inside_support(distribution, distribution.sample())
            self._log_probs[t] = distribution.log_prob(samples).numpy()
        if not np.isfinite(self._log_probs[t]).all():
            raise UserError(f"{self._network.distribution_subject}: the log probability of a sample is not finite")
        return self._checked(samples, masks)

    def log_probs(self, samples: np.ndarray) -> np.ndarray:
        """Return log pi(a) [T, B] of all samples since `begin`, each under the distribution that it was drawn from."""
        return self._log_probs

    @torch.no_grad()
    def mode(self, outputs: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
        """Return the deterministic samples [B, *shape]."""
        distribution = self._distribution(outputs, masks)
        with explain_user_errors(f"{self._network.distribution_subject}: for deterministic actions it raises"):
            mode = mode_of(distribution)
        if not mode.isfinite().all():
            raise UserError(f"{self._network.distribution_subject}: a deterministic action is not finite; define mode")
        return self._checked(mode, masks)

    def make_noise(self, plan: RolloutPlan, num_envs: int) -> CorrelatedNoise | None:
        """Return the noise that a learner asks for; None if it takes plain samples of the distribution."""
        if plan.noise_duration == plan.noise_range == 1:
            return None
        return CorrelatedNoise(plan.noise_duration, plan.noise_range, (num_envs, *self.shape), self._generator)

    def noisy_mode(self, noise: CorrelatedNoise, outputs: np.ndarray, masks: np.ndarray | None) -> np.ndarray:
        """Return the mode, plus the next noise times the standard deviation of the distribution."""
        stds = self._network.distribution.get_parameter("log_std").detach().exp().numpy()
        return np.asarray(self.mode(outputs, masks) + stds * noise.draw())

    def to_actions(self, samples: np.ndarray) -> np.ndarray:
        """Convert samples [B, *shape] to the actions that `Simulators.step` takes."""
        actions = self.to_numbers(torch.from_numpy(samples)).numpy()
        return np.asarray(actions + self._actuation.min_values, self._actuation.dtype)

    def to_numbers(self, samples: Tensor) -> Tensor:
        """Convert samples [B, *shape] to points of `Actuation.policy_space`."""
        return samples.reshape(-1, *self._actuation.shape) * self._factor - (self._factor - 1)

    def _distribution(self, outputs: np.ndarray, masks: np.ndarray | None) -> Distribution:
        return self._network.distribution_of(torch.from_numpy(outputs), None if masks is None else torch.tensor(masks))

    def _checked(self, samples: Tensor, masks: np.ndarray | None) -> np.ndarray:
        """Return samples as an array; raise UserError if one is no choice of the space, or a forbidden one."""
        rows, start = samples.reshape(len(samples), -1).numpy(), 0
        for choices, size in zip(rows.T, self._actuation.sizes[self._actuation.sizes > 0].tolist(), strict=False):
            if not (is_valid := (choices >= 0) & (choices < size) & (choices % 1 == 0)).all():
                wrong = choices[~is_valid][0]
                raise UserError(f"{self._network.distribution_subject}: it chose {wrong}; must be 0 to {size - 1}")
            own = None if masks is None else masks[:, start : (start := start + size)]
            if own is not None and (own.any(1) & ~own[np.arange(len(own)), choices.astype(int)]).any():
                raise UserError(f"{self._network.distribution_subject}: it chose an action that its `masks` forbid")
        return samples.numpy()


class CorrelatedNoise:
    """Normal noise [B, A] of variance 1, divided by a number that is log-uniform between 1 and `size_range`.

    A slow plant averages independent noise away, so that no learner sees what its actions do. Here the correlation
    falls only by the factor 1 - 1 / `num_steps` with each env step.

    No single size suits all plants. Noise that is large enough to show the effect of an action can be ten times the
    error of a good controller, and then the learner never sees the plant near its set point.
    """

    def __init__(self, num_steps: float, size_range: float, shape: tuple[int, ...], generator: torch.Generator) -> None:
        self._kept, self._size_range, self._generator = 1 - 1 / num_steps, size_range, generator
        self._noise, self._sizes = torch.randn(shape, generator=generator), torch.ones(shape[0], 1)

    def mix_sizes(self) -> None:
        """Give each simulator a random size, as it has in the long run. At first all have the largest."""
        self._sizes = self._size_range ** -torch.rand(self._sizes.shape, generator=self._generator)

    def draw(self) -> np.ndarray:
        """Return the noise of the next env step."""
        fresh = torch.randn(self._noise.shape, generator=self._generator)
        self._noise = self._kept * self._noise + math.sqrt(1 - self._kept**2) * fresh
        chances, exponents = torch.rand(2, *self._sizes.shape, generator=self._generator)
        self._sizes = torch.where(chances < 1 / _STEPS_OF_A_SIZE, self._size_range**-exponents, self._sizes)
        return (self._sizes * self._noise).numpy()


@contextmanager
def _as_global_generator(generator: torch.Generator) -> Iterator[None]:
    """Let the body draw from a generator: `torch.distributions` uses the global one, which simulators may need."""
    before = torch.get_rng_state()
    torch.set_rng_state(generator.get_state())
    try:
        yield
    finally:
        generator.set_state(torch.get_rng_state())
        torch.set_rng_state(before)
