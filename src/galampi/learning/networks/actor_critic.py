"""Forward and backward pass through trunk, optional recurrent layer, policy head and value head."""

from collections.abc import Callable, Sequence

import numpy as np
import torch

from galampi.learning.networks.parameters import Array, Block, FlatParameters
from galampi.learning.networks.recurrence import Memory, Recurrence
from galampi.learning.networks.small_dense import dense, dense_backward
from galampi.learning.networks.trunk import Trunk

LossGradient = Callable[[np.ndarray, np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray, np.ndarray]]


def head_blocks(widths: Sequence[int], num_outputs: int, num_free_parameters: int, scale: float) -> list[Block]:
    """Describe weight and bias of the policy head and of the value head, and the free parameters of the actions.

    The heads stay float32: they are small, and log probabilities of 8 bits would blur every gradient. The value head
    starts near 0 too, because random values would pass for advantages until they are unlearned. `scale` is the factor
    that the features lack.
    """
    return [
        Block((num_outputs, widths[0]), 0.01, scale=scale, is_numpy=True),
        Block((num_outputs,), is_numpy=True),
        Block((1, widths[-1]), 0.01, scale=scale, is_numpy=True),
        Block((1,), is_numpy=True),
        Block((num_free_parameters,), is_numpy=True),
    ]


class ActorCritic:
    """Forward and backward pass. Activations are arrays of the trunk, outputs and values those of numpy."""

    def __init__(self, parameters: FlatParameters, trunk: Trunk, recurrence: Recurrence | None) -> None:
        """Compute with the working copy of the parameters: blocks of trunk, recurrent layer and heads."""
        self._parameters, self._trunk, self._recurrence = parameters, trunk, recurrence
        weights, gradients, num_trunk = parameters.working, parameters.gradient_views, len(trunk.blocks)
        self._policy_head, self._value_head, self._free = weights[-5:-3], weights[-3:-1], weights[-1]
        self._by_policy_head, self._by_value_head = (gradients[-5], gradients[-4]), (gradients[-3], gradients[-2])
        self._by_recurrence, self._by_free = gradients[num_trunk:-5], gradients[-1]
        trunk.bind(weights[:num_trunk], gradients[:num_trunk])
        if recurrence is not None:
            recurrence.bind(weights[num_trunk:-5])
        # The hidden state holds the memories of all networks, so they advance together.
        self._acting = slice(1 if recurrence is None else len(trunk.networks))

    def act(self, activations: Sequence[Array], memory: Memory | None = None) -> np.ndarray:
        """Compute outputs of the policy head as `forward` does, without a separate value network where possible."""
        self._trunk.forward(activations, self._acting)
        return _head(_to_numpy(self._hidden(activations, memory)[0]), *self._policy_head)

    def forward(
        self, activations: Sequence[Array], memory: Memory | None = None, *, has_acted: bool = False
    ) -> tuple[np.ndarray, np.ndarray]:
        """Compute outputs of the policy head [N, outputs] and values [N], both float32.

        Args:
            activations: Activations of the trunk [N, ...]; all after the input are filled. With a memory, N is T steps
                of B simulators, step by step.
            memory: Memory of a recurrent policy; its state becomes the one after the last step.
            has_acted: Whether `act` has filled its part of the activations with the current parameters.
        """
        self._trunk.forward(activations, slice(self._acting.stop if has_acted else 0, None))
        return self._heads([*map(_to_numpy, self._hidden(activations, memory))])

    def backward(self, activations: Sequence[Array], loss_gradient: LossGradient, memory: Memory | None = None) -> None:
        """Write the gradient of a loss into the gradient of the parameters.

        Args:
            activations: Activations [N, ...] that the trunk has filled.
            loss_gradient: Function from outputs [N, outputs], values [N] and the free parameters of the actions to the
                gradients of the loss by each of them.
            memory: Memory before the first step; the gradient ends at its state.
        """
        features = hidden = self._trunk.features(activations)
        if self._recurrence is not None:
            assert memory is not None
            features = [each.detach().float().requires_grad_() for each in features]
            with torch.enable_grad():
                hidden, _ = self._recurrence.unroll(features, memory)
        inputs = [*map(_to_numpy, hidden)]
        by_outputs, by_values, self._by_free[:] = loss_gradient(*self._heads(inputs), self._free)
        from_policy = dense_backward(by_outputs, inputs[0], self._policy_head[0], *self._by_policy_head, True)
        from_value = dense_backward(by_values[:, None], inputs[-1], self._value_head[0], *self._by_value_head, True)
        parts = (from_policy, from_value) if len(hidden) > 1 else (from_policy + from_value,)
        by_hidden = [*map(_like, parts, hidden)]
        if self._recurrence is not None:
            operands = [*features, *self._recurrence.parameters()]
            gradients = torch.autograd.grad(hidden, operands, by_hidden, materialize_grads=True)
            by_hidden = [each.to(activations[-1].dtype) for each in gradients[: len(features)]]
            for view, values in zip(self._by_recurrence, gradients[len(features) :], strict=True):
                view.copy_(values.detach())
        self._trunk.backward(activations, by_hidden)
        self._parameters.unscale_gradient()

    def _hidden(self, activations: Sequence[Array], memory: Memory | None) -> Sequence[Array]:
        """Return the inputs of the heads, and advance the memory of a recurrent policy."""
        features = self._trunk.features(activations)
        if self._recurrence is not None:
            assert memory is not None
            with torch.no_grad():
                features, memory.state = self._recurrence.unroll([each.float() for each in features], memory)
        return features

    def _heads(self, hidden: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
        return _head(hidden[0], *self._policy_head), _head(hidden[-1], *self._value_head).ravel()


def _head(x: np.ndarray, weight: np.ndarray, bias: np.ndarray) -> np.ndarray:
    out = np.empty((len(x), len(bias)), np.float32)
    dense(x, out, weight, bias, False)
    return out


def _to_numpy(x: Array) -> np.ndarray:
    return x if isinstance(x, np.ndarray) else x.detach().float().cpu().numpy()


def _like(x: np.ndarray, other: Array) -> Array:
    """Return `x` with the type, device and precision of `other`."""
    return x if isinstance(other, np.ndarray) else torch.from_numpy(x).to(other)
