"""Forward and backward pass through trunk, optional recurrent layer, policy head and value head."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from galampi.learning.networks.parameters import Array, Block, FlatParameters
from galampi.learning.networks.recurrence import Memory, Recurrence
from galampi.learning.networks.small_dense import dense, dense_backward
from galampi.learning.networks.trunk import Trunk

LossGradient = Callable[[np.ndarray, np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray, np.ndarray]]


class Heads(NamedTuple):
    """Parameters of the heads, in the order of the flat vector. Each field is a `Block`, its values or its gradient."""

    policy_weight: Any
    policy_bias: Any
    value_weight: Any
    value_bias: Any
    log_std: Any


def head_blocks(widths: Sequence[int], num_outputs: int, num_continuous: int, scale: float) -> Heads:
    """Return the `Block`s of the heads. `widths` are their input sizes; their weights apply the input factor `scale`.

    The heads stay float32: they are small, and log probabilities in bfloat16 would add noise to every gradient. The
    value head starts near 0 too, because random initial values would act as false advantages.
    """
    return Heads(
        policy_weight=Block((num_outputs, widths[0]), 0.01, scale=scale, is_numpy=True),
        policy_bias=Block((num_outputs,), is_numpy=True),
        value_weight=Block((1, widths[-1]), 0.01, scale=scale, is_numpy=True),
        value_bias=Block((1,), is_numpy=True),
        log_std=Block((num_continuous,), is_numpy=True),
    )


def split_heads(blocks: Sequence[Array]) -> tuple[Sequence[Array], Heads]:
    """Split all blocks of a policy into the blocks of trunk and recurrent layer, and the heads."""
    start = len(blocks) - len(Heads._fields)
    return blocks[:start], Heads(*blocks[start:])


class ActorCritic:
    """Forward and backward pass. Activations have the trunk's array type; outputs and values are numpy arrays."""

    def __init__(self, parameters: FlatParameters, trunk: Trunk, recurrence: Recurrence | None) -> None:
        """Bind trunk, recurrent layer and heads to their blocks of the working copy and of the gradient."""
        self._parameters, self._trunk, self._recurrence = parameters, trunk, recurrence
        weights, self._heads = split_heads(parameters.working)
        gradients, self._grad_heads = split_heads(parameters.gradient_views)
        num_trunk = len(trunk.blocks)
        self._grad_recurrence = gradients[num_trunk:]
        trunk.bind(weights[:num_trunk], gradients[:num_trunk])
        if recurrence is not None:
            recurrence.bind(weights[num_trunk:])
        # Acting needs only the policy's network, unless it is recurrent: one hidden state covers both networks.
        self._acting = slice(1 if recurrence is None else len(trunk.networks))

    def act(self, activations: Sequence[Array], memory: Memory | None = None) -> np.ndarray:
        """Compute the outputs of the policy head as `forward` does, but skip a separate value network if possible."""
        self._trunk.forward(activations, self._acting)
        hidden = _to_numpy(self._hidden(activations, memory)[0])
        return _linear(hidden, self._heads.policy_weight, self._heads.policy_bias)

    def forward(
        self, activations: Sequence[Array], memory: Memory | None = None, *, reuse_activations: bool = False
    ) -> tuple[np.ndarray, np.ndarray]:
        """Compute outputs of the policy head [N, outputs] and values [N], both float32.

        Args:
            activations: Activations of the trunk [N, ...]; the first is the input, and this call fills the others. With
                a memory, N is T steps of B simulators, in time-major order.
            memory: Memory of a recurrent policy; its state becomes the one after the last step.
            reuse_activations: Whether to skip the networks that `act` has run with the current parameters.
        """
        self._trunk.forward(activations, slice(self._acting.stop if reuse_activations else 0, None))
        return self._apply_heads([*map(_to_numpy, self._hidden(activations, memory))])

    def backward(self, activations: Sequence[Array], loss_gradient: LossGradient, memory: Memory | None = None) -> None:
        """Backpropagate a loss, and write the result to the flat gradient vector.

        Args:
            activations: Activations [N, ...] that the trunk has filled.
            loss_gradient: Function that takes outputs [N, outputs], values [N] and `log_std` [k], and returns the
                gradient of the loss with respect to each.
            memory: Memory before the first step; no gradient flows into its state.
        """
        features = hidden = self._trunk.features(activations)
        if self._recurrence is not None:
            assert memory is not None
            features = [each.detach().float().requires_grad_() for each in features]
            with torch.enable_grad():
                hidden, _ = self._recurrence.unroll(features, memory)
        inputs, heads, grad = [*map(_to_numpy, hidden)], self._heads, self._grad_heads
        grad_outputs, grad_values, grad.log_std[:] = loss_gradient(*self._apply_heads(inputs), heads.log_std)
        from_policy = dense_backward(
            grad_outputs, inputs[0], heads.policy_weight, grad.policy_weight, grad.policy_bias, True
        )
        from_value = dense_backward(
            grad_values[:, None], inputs[-1], heads.value_weight, grad.value_weight, grad.value_bias, True
        )
        parts = (from_policy, from_value) if len(hidden) > 1 else (from_policy + from_value,)
        grad_hidden = [*map(_like, parts, hidden)]
        if self._recurrence is not None:
            operands = [*features, *self._recurrence.parameters()]
            gradients = torch.autograd.grad(hidden, operands, grad_hidden, materialize_grads=True)
            grad_hidden = [each.to(activations[-1].dtype) for each in gradients[: len(features)]]
            for view, values in zip(self._grad_recurrence, gradients[len(features) :], strict=True):
                view.copy_(values.detach())
        self._trunk.backward(activations, grad_hidden)
        self._parameters.unscale_gradient()

    def _hidden(self, activations: Sequence[Array], memory: Memory | None) -> Sequence[Array]:
        """Return the inputs of the heads, and advance the memory of a recurrent policy."""
        features = self._trunk.features(activations)
        if self._recurrence is not None:
            assert memory is not None
            with torch.no_grad():
                features, memory.state = self._recurrence.unroll([each.float() for each in features], memory)
        return features

    def _apply_heads(self, hidden: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
        heads = self._heads
        outputs = _linear(hidden[0], heads.policy_weight, heads.policy_bias)
        return outputs, _linear(hidden[-1], heads.value_weight, heads.value_bias).ravel()


def _linear(x: np.ndarray, weight: np.ndarray, bias: np.ndarray) -> np.ndarray:
    out = np.empty((len(x), len(bias)), np.float32)
    dense(x, out, weight, bias, False)
    return out


def _to_numpy(x: Array) -> np.ndarray:
    return x if isinstance(x, np.ndarray) else x.detach().float().cpu().numpy()


def _like(x: np.ndarray, other: Array) -> Array:
    """Return `x` with the type, device and precision of `other`."""
    return x if isinstance(other, np.ndarray) else torch.from_numpy(x).to(other)
