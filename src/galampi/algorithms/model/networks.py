"""The networks that only training needs: the plant's dynamics, its reward, and the value of a state."""

import torch
from torch import Tensor, nn
from torch.nn.functional import layer_norm, linear, silu

from galampi.algorithms.model.steps import Steps
from galampi.learning.normalization.observation_moments import CLIP

_FIRST_LOGIT = -5.0
"""Logit of a termination before any learning; most steps do not terminate."""


class Mlp(nn.Module):
    """Two normalised hidden layers, beside a linear path. All outputs start at 0.

    The linear path carries what is linear beyond the stored transitions, where the hidden layers level off.
    """

    def __init__(self, num_inputs: int, width: int, num_outputs: int) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(num_inputs, width), nn.Linear(width, width)
        self.last, self.direct = nn.Linear(width, num_outputs), nn.Linear(num_inputs, num_outputs, bias=False)
        for parameter in (*self.last.parameters(), self.direct.weight):
            nn.init.zeros_(parameter)
        # Looking up a module's attributes takes as long as these small products.
        self._layers = [(layer.weight, layer.bias) for layer in (self.first, self.second, self.last, self.direct)]

    def forward(self, inputs: Tensor) -> Tensor:
        """Return outputs [..., num_outputs]."""
        *hidden, last, direct = self._layers
        x = inputs = inputs.clamp(-CLIP, CLIP)
        for weight, bias in hidden:
            x = silu(layer_norm(linear(x, weight, bias), bias.shape, eps=0.1))
        return linear(x, *last) + linear(inputs, *direct)


class Model(nn.Module):
    """Predicts a plant together with its controller, in the terms of `Units`."""

    def __init__(self, steps: Steps, width: int) -> None:
        super().__init__()
        state_size = steps.num_observed + steps.first_traces.size
        # A reward depends on the observation that a step leads to, and on that step, which is the first trace.
        self._outcome_size = 2 * steps.num_observed + steps.num_actions
        self.dynamics = Mlp(state_size + steps.num_actions, width, steps.num_observed)
        self.outcomes = Mlp(self._outcome_size, width, 2)
        self.values = Mlp(state_size, width, 1)

    def change(self, states: Tensor, actions: Tensor) -> Tensor:
        """Return the change of the observation [..., D] in the next step."""
        return self.dynamics.forward(torch.cat([states, actions], -1))

    def outcome(self, next_states: Tensor) -> tuple[Tensor, Tensor]:
        """Return the reward of the step that led to some states, and the logit of a termination there."""
        rewards, logits = self.outcomes.forward(next_states[..., : self._outcome_size]).unbind(-1)
        return rewards, logits + _FIRST_LOGIT

    def value(self, states: Tensor) -> Tensor:
        """Return the discounted mean of the policy's rewards from some states on."""
        return self.values.forward(states)[..., 0]

    def input_weights(self) -> list[Tensor]:
        """Return the weights whose first D columns take the observation."""
        return [
            layer.weight for mlp in (self.dynamics, self.outcomes, self.values) for layer in (mlp.first, mlp.direct)
        ]
