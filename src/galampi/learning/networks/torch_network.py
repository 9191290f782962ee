"""Trunk, optional recurrent layer, policy head and value head, computed by torch."""

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch.nn import functional

from galampi.learning.networks.parameters import FlatParameters
from galampi.learning.networks.recurrence import Memory, Recurrence
from galampi.learning.networks.trunk import Trunk

Tensor = torch.Tensor
LossGradient = Callable[[np.ndarray, np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray, np.ndarray]]

NUM_HEAD_BLOCKS = 5
"""Weight and bias of the policy head and of the value head, and the free parameters of the action distribution."""


class TorchNetwork:
    """Forward and backward pass. Activations are tensors on the device, outputs and values arrays on the host."""

    def __init__(self, parameters: FlatParameters, trunk: Trunk, recurrence: Recurrence | None) -> None:
        """Compute with the working copy of the parameters: blocks of trunk, recurrent layer and heads."""
        self._parameters, self._trunk, self._recurrence = parameters, trunk, recurrence
        working, num_trunk = parameters.working, len(trunk.blocks)
        trunk.bind(working[:num_trunk])
        if recurrence is not None:
            recurrence.bind(working[num_trunk:-NUM_HEAD_BLOCKS])
        self._head = working[-NUM_HEAD_BLOCKS:]
        # The hidden state holds the memories of all networks, so they advance together.
        self._num_acting = 1 if recurrence is None else len(trunk.networks)

    def fill(self, activations: Sequence[Tensor]) -> None:
        """Compute the activations [N, ...] of the trunk from the first one, their input."""
        self._trunk.forward(activations)

    def act(self, activations: Sequence[Tensor], memory: Memory | None = None) -> np.ndarray:
        """Compute outputs of the policy head as `forward` does, without a separate value network where possible."""
        self._trunk.forward(activations, slice(self._num_acting))
        return functional.linear(self._hidden(activations, memory)[0], *self._head[:2]).cpu().numpy()

    def forward(
        self, activations: Sequence[Tensor], memory: Memory | None = None, *, has_acted: bool = False
    ) -> tuple[np.ndarray, np.ndarray]:
        """Compute outputs of the policy head [N, outputs] and values [N], both float32.

        Args:
            activations: Activations of the trunk [N, ...]; all after the input are filled. With a memory, N is T steps
                of B simulators, step by step.
            memory: Memory of a recurrent policy; its state becomes the one after the last step.
            has_acted: Whether `act` has filled its part of the activations with the current parameters.
        """
        self._trunk.forward(activations, slice(self._num_acting if has_acted else 0, None))
        return self._heads(self._hidden(activations, memory))

    @torch.no_grad()
    def backward(
        self, activations: Sequence[Tensor], loss_gradient: LossGradient, memory: Memory | None = None
    ) -> None:
        """Write the gradient of a loss into the gradient of the parameters.

        Args:
            activations: Activations [N, ...] that `forward` filled.
            loss_gradient: Function from outputs [N, outputs], values [N] and the free parameters of the actions to the
                gradients of the loss by each of them.
            memory: Memory before the first step; the gradient ends at its state.
        """
        features = hidden = self._trunk.features(activations)
        if self._recurrence is not None:
            assert memory is not None
            features = [each.detach().requires_grad_() for each in features]
            with torch.enable_grad():
                hidden, _ = self._recurrence.unroll(features, memory)
        policy_weight, _, value_weight, _, free = self._head
        by_outputs, by_values, by_free = map(torch.from_numpy, loss_gradient(*self._heads(hidden), free.cpu().numpy()))
        if not policy_weight.is_cpu:
            by_outputs, by_values, by_free = (
                each.to(policy_weight.device) for each in (by_outputs, by_values, by_free)
            )
        by_values = by_values.unsqueeze(-1)
        of_heads = by_outputs.t().mm(hidden[0]), by_outputs.sum(0), by_values.t().mm(hidden[-1]), by_values.sum(0)
        by_hidden: Sequence[Tensor] = [by_outputs.mm(policy_weight), by_values * value_weight]
        if len(hidden) == 1:
            by_hidden = [by_hidden[0] + by_hidden[1]]
        of_recurrence: Sequence[Tensor] = []
        if self._recurrence is not None:
            operands = [*features, *self._recurrence.parameters()]
            gradients = torch.autograd.grad(hidden, operands, by_hidden, materialize_grads=True)
            by_hidden, of_recurrence = gradients[: len(features)], gradients[len(features) :]
        of_trunk = self._trunk.backward(activations, by_hidden)
        self._parameters.set_gradient([*of_trunk, *of_recurrence, *of_heads, by_free])

    def _hidden(self, activations: Sequence[Tensor], memory: Memory | None) -> Sequence[Tensor]:
        """Return the inputs of the heads, and advance the memory of a recurrent policy."""
        features: Sequence[Tensor] = self._trunk.features(activations)
        if self._recurrence is not None:
            assert memory is not None
            with torch.no_grad():
                features, memory.state = self._recurrence.unroll(features, memory)
        return features

    def _heads(self, hidden: Sequence[Tensor]) -> tuple[np.ndarray, np.ndarray]:
        outputs, values = functional.linear(hidden[0], *self._head[:2]), functional.linear(hidden[-1], *self._head[2:4])
        return outputs.cpu().numpy(), values.cpu().numpy()[:, 0]
