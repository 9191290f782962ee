"""The distribution of actions, which users subclass or replace; see docs/extending.md."""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import gymnasium as gym
import numpy as np
import torch
from torch import Tensor, nn
from torch.distributions import (
    AffineTransform,
    Categorical,
    ComposeTransform,
    Distribution,
    Independent,
    Normal,
    TransformedDistribution,
)


class ActionDistribution(nn.Module):
    """Distribution of actions with d discrete and k continuous components, all independent.

    A discrete component is categorical, with outputs of the policy head as logits. A continuous one is normal: its mean
    is an output, and its log standard deviation a parameter that does not depend on the observation.

    Attributes:
        sizes: Number of choices of each discrete component.
        log_std: [k].
        max_log_std: [k], values of `log_std` above which the entropy has no gradient; see `_CappedNormal`.
        num_outputs: Number of outputs of the policy head: the logits, then the means.
    """

    def __init__(self, action_space: gym.Space[Any], initial_std: float = 1.0) -> None:
        """Describe the actions of `Actuation.policy_space`."""
        super().__init__()
        self._is_discrete = isinstance(action_space, gym.spaces.Discrete)
        self.sizes: list[int] = []
        is_bounded = np.zeros(0, np.bool_)
        for part in action_space.spaces if isinstance(action_space, gym.spaces.Tuple) else [action_space]:
            if isinstance(part, gym.spaces.Box):
                is_bounded = part.bounded_above
            elif isinstance(part, gym.spaces.Discrete | gym.spaces.MultiDiscrete):
                self.sizes = np.ravel(part.n if isinstance(part, gym.spaces.Discrete) else part.nvec).tolist()
        self.log_std = nn.Parameter(torch.full(is_bounded.shape, math.log(initial_std)))
        self.max_log_std = torch.from_numpy(np.where(is_bounded, 0, np.inf).astype(np.float32))
        self.num_outputs = sum(self.sizes) + len(is_bounded)

    def forward(self, outputs: Tensor, masks: Tensor | None) -> Distribution:
        """Return the distribution for outputs [N, num_outputs]; choices that are False in `masks` get probability 0.

        If a mask forbids all choices, they are equally probable.
        """
        if masks is not None:
            # With -inf, the entropy would contain 0 * inf.
            outputs = outputs.where(masks, torch.finfo(outputs.dtype).min)
        if self._is_discrete:
            return _categorical(outputs)
        *logits, means = torch.split(outputs, [*self.sizes, len(self.log_std)], 1)
        normal = _CappedNormal(means, self.log_std.exp(), validate_args=False)
        normal.is_capped = self.log_std > self.max_log_std
        continuous = Independent(normal, 1, validate_args=False)
        return _Joint([*map(_categorical, logits)], continuous) if logits else continuous

    def draw_noise(self, generator: torch.Generator, *shape: int) -> np.ndarray:
        """Return noise [*shape, num_outputs]: Gumbel noise, -log E with E ~ Exp(1), for logits; normal for means."""
        gumbel = -torch.empty(*shape, sum(self.sizes)).exponential_(generator=generator).log_()
        return torch.cat([gumbel, torch.randn(*shape, len(self.log_std), generator=generator)], -1).numpy()

    def sample_with(self, noise: Tensor, outputs: Tensor, masks: Tensor | None) -> Tensor:
        """Return the samples for some noise. The largest logit with Gumbel noise is a sample of their softmax."""
        stds = nn.functional.pad(self.log_std.exp(), (sum(self.sizes), 0), value=1)
        return self.forward(outputs + stds * noise, masks).mode


def _categorical(logits: Tensor) -> Categorical:
    # Categorical's own normalisation loses all digits if every choice is masked.
    return Categorical(logits=logits.log_softmax(1), validate_args=False)


class _CappedNormal(Normal):
    """Normal distribution whose entropy has no gradient where `is_capped`.

    For actions scaled to [-1, 1], a standard deviation above 1 only has more of its actions clipped to the bounds. An
    entropy bonus would widen it without end.
    """

    is_capped = torch.tensor(False)

    def entropy(self) -> Tensor:
        entropy: Tensor = super().entropy()
        return torch.where(self.is_capped, entropy.detach(), entropy)


class _Joint(Distribution):
    """Independent categorical components, then continuous ones, as rows [N, d + k]; int64 if k is 0."""

    def __init__(self, choices: Sequence[Categorical], continuous: Distribution) -> None:
        self.choices, self.continuous = choices, continuous
        size = len(choices) + continuous.event_shape[0]
        super().__init__(continuous.batch_shape, torch.Size([size]), validate_args=False)

    def _join(self, choices: list[Tensor], numbers: Tensor) -> Tensor:
        stacked = torch.stack(choices, -1)
        return torch.cat([stacked.float(), numbers], -1) if numbers.shape[-1] else stacked

    def sample(self, sample_shape: Sequence[int] = ()) -> Tensor:
        shape = torch.Size(sample_shape)
        return self._join([each.sample(shape) for each in self.choices], self.continuous.sample(shape))

    @property
    def mode(self) -> Tensor:
        return self._join([each.mode for each in self.choices], self.continuous.mode)

    def log_prob(self, value: Tensor) -> Tensor:
        terms = [each.log_prob(value[..., k]) for k, each in enumerate(self.choices)]
        return torch.stack([*terms, self.continuous.log_prob(value[..., len(terms) :].float())]).sum(0)

    def entropy(self) -> Tensor:
        return torch.stack([each.entropy() for each in (*self.choices, self.continuous)]).sum(0)


@torch.distributions.register_kl(_Joint, _Joint)
def _joint_kl(p: _Joint, q: _Joint) -> Tensor:
    pairs = zip((*p.choices, p.continuous), (*q.choices, q.continuous), strict=True)
    return torch.stack([torch.distributions.kl_divergence(*pair) for pair in pairs]).sum(0)


def entropy_of(distribution: Distribution) -> Tensor:
    """Return the entropies [N]. Without a formula, estimate them and their gradient from one sample a each."""
    try:
        return distribution.entropy()
    except NotImplementedError:
        if distribution.has_rsample:
            return -distribution.log_prob(inside_support(distribution, distribution.rsample()))
        # The value is -log p(a), and the gradient -log p(a) times that of log p(a).
        log_prob = distribution.log_prob(inside_support(distribution, distribution.sample()))
        return -log_prob.detach() * (1 + log_prob - log_prob.detach())


def mode_of(distribution: Distribution) -> Tensor:
    """Return deterministic actions: the mode; else the transformed mode of the base distribution; else the mean."""
    try:
        mode = distribution.mode
    except NotImplementedError:
        return _instead_of_mode(distribution)
    # The modes of Kumaraswamy and Uniform, among others, can be NaN.
    with suppress(NotImplementedError):
        if mode.is_floating_point():
            return torch.where(mode.isnan(), _instead_of_mode(distribution), mode)
    return mode


def _instead_of_mode(distribution: Distribution) -> Tensor:
    if isinstance(distribution, Independent):
        return mode_of(distribution.base_dist)
    if not isinstance(distribution, TransformedDistribution):
        return distribution.mean
    mode: Tensor = ComposeTransform(distribution.transforms)(mode_of(distribution.base_dist))
    return mode


def interval_of(distribution: Distribution) -> tuple[float, float] | None:
    """Return the fixed interval in which each component of a continuous action lies; None if there is none."""
    try:
        low, high = _bounds_of(distribution.support)
    except NotImplementedError:
        return None
    return (low, high) if isinstance(low, float) and isinstance(high, float) else None


def inside_support(distribution: Distribution, samples: Tensor) -> Tensor:
    """Move samples off the ends of an interval, where rounding puts some, and densities are 0 or infinite."""
    if (ends := _ends_of(distribution)) is None:
        return samples
    low, high = torch.minimum(*ends).detach(), torch.maximum(*ends).detach()
    margin = 1e-6 * (low.abs() + high.abs())
    return samples.clamp(low + margin, high - margin)


def _ends_of(distribution: Distribution) -> tuple[Tensor, ...] | None:
    """Return the ends of the samples' interval, in any order. torch forgets them after an affine transform."""
    if isinstance(distribution, Independent):
        return _ends_of(distribution.base_dist)
    ends: Any = interval_of(distribution)
    if ends is None and isinstance(distribution, TransformedDistribution):
        ends = _ends_of(distribution.base_dist)
        for transform in (part for each in distribution.transforms for part in getattr(each, "parts", [each])):
            if ends and isinstance(transform, AffineTransform):
                ends = [transform.loc + transform.scale * end for end in ends]
            else:
                low, high = _bounds_of(transform.codomain)
                ends = None if low is None or high is None else (low, high)
    return tuple(map(torch.as_tensor, ends)) if ends else None


def _bounds_of(constraint: Any) -> tuple[Any, Any]:
    while hasattr(constraint, "base_constraint"):
        constraint = constraint.base_constraint
    return getattr(constraint, "lower_bound", None), getattr(constraint, "upper_bound", None)
