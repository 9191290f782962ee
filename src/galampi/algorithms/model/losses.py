"""The equations of the model learner: how the model fits the plant, and how the policy acts in the model."""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits

from galampi.algorithms.model.networks import Model
from galampi.algorithms.model.settings import ModelSettings
from galampi.algorithms.model.units import Scaled, Units

MAX_GAMMA = 0.999
"""Limit on the discount factor. Values are discounted means of rewards, which need a factor below 1."""


class Fit(NamedTuple):
    """The losses of the model, and what it has missed in each stored transition; 0 where there is none."""

    dynamics_loss: Tensor
    outcome_loss: Tensor
    missed_changes: Tensor  # [T, N, D]
    missed_rewards: Tensor  # [T, N]


class Imagined(NamedTuple):
    """H predicted steps from each of N stored states."""

    states: Tensor  # [H + 1, N, S]
    actions: Tensor  # [H, N, A], as the policy chose them.
    returns: Tensor  # [N], the discounted mean of the H rewards and of the last state's value.


def fit(model: Model, units: Units, real: Scaled, num_steps: int) -> Fit:
    """Compare the model with stored sequences: in each single step, and over `num_steps` of its own predictions."""
    missed_changes = (real.changes - model.change(real.states, real.actions)) * real.valid[..., None]
    states, predicted = real.states[0], []
    for action in real.actions[:num_steps]:
        predicted.append(model.change(states, action))
        states = units.advance(states, predicted[-1], action)
    drift = (torch.stack(predicted) - real.changes[:num_steps]).cumsum(0)
    weights = real.valid[:num_steps] / torch.arange(1, num_steps + 1)[:, None]
    dynamics_loss = _size(missed_changes, 0.01).mean() + (_size(drift, 0.01).mean(-1) * weights).mean()

    rewards, logits = model.outcome(units.advance(real.states, real.changes, real.actions))
    missed_rewards = (real.rewards - rewards) * real.valid
    outcome_loss = _size(missed_rewards, 0.1).mean()
    if units.rewards.terminated:
        outcome_loss = outcome_loss + binary_cross_entropy_with_logits(logits, real.terminated, real.valid)
    return Fit(dynamics_loss, outcome_loss, missed_changes.detach(), missed_rewards.detach())


def imagine(
    model: Model, units: Units, policy: Callable[[Tensor], Tensor], real: Scaled, missed: Fit, settings: ModelSettings
) -> Imagined:
    """Let the policy act in the model from the start of each stored sequence.

    Each predicted step also gets what the model has missed in the stored step of the same number (Heess et al. 2015,
    arXiv 1510.09142; Fröhlich et al. 2022, arXiv 2110.07985). So the policy meets the real disturbances and changes of
    set points, and the model only has to predict the difference that other actions make.

    Only the last state gets a learnt value. The gradient of a value is far less exact than that of the model, and on a
    slow plant it would outweigh the few rewards that an action changes at once.
    """
    states, chosen = [real.states[0]], []
    for missed_change in missed.missed_changes[: settings.horizon]:
        chosen.append(policy(states[-1]))
        actions = units.limit(states[-1], chosen[-1])
        states.append(units.advance(states[-1], model.change(states[-1], actions) + missed_change, actions))

    path, gamma = torch.stack(states), min(settings.gamma, MAX_GAMMA)
    rewards, logits = model.outcome(path[1:])
    ends = logits.sigmoid() if units.rewards.terminated else torch.zeros_like(logits)
    after_end = -units.rewards.mean / units.rewards.size  # A reward of 0, without units.
    rewards = (1 - gamma) * (rewards + missed.missed_rewards[: settings.horizon]) + gamma * ends * after_end
    weights = torch.cat([torch.ones_like(ends[:1]), gamma * (1 - ends)]).cumprod(0)
    returns = (weights * torch.cat([rewards, model.value(path[-1:])])).sum(0)
    return Imagined(path, torch.stack(chosen), returns)


def _size(errors: Tensor, knee: float) -> Tensor:
    """Return absolute errors, rounded off below `knee`. Squares would ignore the small errors near a set point."""
    return (errors.square() + knee**2).sqrt()
