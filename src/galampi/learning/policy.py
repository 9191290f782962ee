"""Actor-critic network over one flat parameter vector: trunk, optional recurrent layer, policy head and value head."""

from collections.abc import Callable, Sequence
from typing import Any

import gymnasium as gym
import numpy as np
import torch
from torch.nn import functional

from galampi.environments.observation_encoding import Encoding
from galampi.job import Network
from galampi.learning.actions import make_distribution
from galampi.learning.layers import Dense
from galampi.learning.numpy_mlp import NumpyMlp
from galampi.learning.parameters import Block, FlatParameters
from galampi.learning.recurrence import Memory, Recurrence
from galampi.learning.trunk import make_trunk

Tensor = torch.Tensor
LossGradient = Callable[[np.ndarray, np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray, np.ndarray]]

NUM_HEAD_BLOCKS = 5
"""Weight and bias of the policy head and of the value head, and the free parameters of the action distribution."""


class Policy:
    """Policy and value function. Activations are tensors on the device, outputs and values arrays on the host.

    Attributes:
        parameters: Flat parameter vector.
        actions: Distribution of the actions.
        trunk: Networks between observations and features.
        recurrence: Recurrent layer between trunk and heads, or None.
        device: Device of the network.
        num_acting: Number of networks of the trunk that `act` computes.
    """

    def __init__(
        self,
        network: Network,
        encoding: Encoding,
        action_space: gym.Space[Any],
        *,
        seed: int,
        device: torch.device,
        precision: torch.dtype,
        num_more: int = 0,
    ) -> None:
        """Create the network; `num_more` is M of `FlatParameters`.

        Raise UserError if the network does not fit the observations or the actions.
        """
        self.actions = make_distribution(action_space)
        self.device = device
        self.trunk = make_trunk(network, encoding, seed=seed, device=device, precision=precision)
        widths, scale = self.trunk.widths, self.trunk.features_scale
        blocks = list(self.trunk.blocks)
        self.recurrence: Recurrence | None = None
        if network.recurrent != "none":
            self.recurrence = Recurrence(network.recurrent, widths, network.recurrent_size, device, scale=scale)
            blocks += self.recurrence.blocks
            widths, scale = [network.recurrent_size] * len(widths), 1.0
        # The heads stay float32: they are small, and log probabilities of 8 bits would blur every gradient.
        num_outputs = self.actions.num_outputs
        blocks += [Block((num_outputs, widths[0]), 0.01, scale=scale), Block((num_outputs,))]
        # Random first values would pass for advantages until they are unlearned.
        blocks += [Block((1, widths[-1]), 0.01, scale=scale), Block((1,))]
        blocks += [Block((self.actions.num_free_parameters,))]
        self.parameters = FlatParameters(blocks, precision, device, seed, num_more)
        working = self.parameters.working
        num_trunk = len(self.trunk.blocks)
        self.trunk.bind(working[:num_trunk])
        if self.recurrence is not None:
            self.recurrence.bind(working[num_trunk:-NUM_HEAD_BLOCKS])
        self._head = working[-NUM_HEAD_BLOCKS:]
        # The hidden state holds the memories of all networks, so they advance together.
        self.num_acting = 1 if self.recurrence is None else len(widths)
        # Networks of policy and value, if numpy can compute them.
        self._mlps: list[NumpyMlp] = []
        is_plain = self.recurrence is None and (device.type, precision, encoding.scale) == ("cpu", torch.float32, 1)
        if is_plain and len(widths) == 2 and all(isinstance(layer, Dense) for layer in self.trunk.networks[0]):
            depth = len(self.trunk.networks[0])
            self._mlps = [NumpyMlp(self.parameters, range(k * depth, (k + 1) * depth), 2 * depth + k) for k in (0, 1)]

    def fill(self, activations: Sequence[Tensor], networks: slice = slice(None)) -> None:
        """Compute the activations [N, ...] of some networks of the trunk from the first one, their input."""
        if not self._mlps:
            self.trunk.forward(activations, networks)
        for mlp in self._mlps[networks]:
            mlp.forward(activations)

    def act(self, activations: Sequence[Tensor], memory: Memory | None = None) -> np.ndarray:
        """Compute outputs of the policy head as `forward` does, without a separate value network where possible."""
        self.fill(activations, slice(self.num_acting))
        if self._mlps:
            return self._mlps[0].outputs(activations)
        return functional.linear(self._hidden(activations, memory)[0], *self._head[:2]).numpy(force=True)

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
        self.fill(activations, slice(self.num_acting if has_acted else 0, None))
        return self._mlp_heads(activations) if self._mlps else self._heads(self._hidden(activations, memory))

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
        if not self._mlps:
            self._backward_by_torch(activations, loss_gradient, memory)
            return
        by_outputs, by_values, by_free = loss_gradient(*self._mlp_heads(activations), self.free_parameters)
        self._mlps[0].backward(activations, by_outputs)
        self._mlps[1].backward(activations, by_values[:, None])
        self.parameters.gradient_views[-1].numpy()[:] = by_free

    @torch.no_grad()
    def _backward_by_torch(
        self, activations: Sequence[Tensor], loss_gradient: LossGradient, memory: Memory | None
    ) -> None:
        features = hidden = self.trunk.features(activations)
        if self.recurrence is not None:
            assert memory is not None
            features = [each.detach().requires_grad_() for each in features]
            with torch.enable_grad():
                hidden, _ = self.recurrence.unroll(features, memory)
        policy_weight, _, value_weight, _, _ = self._head
        by_outputs, by_values, by_free = (
            torch.from_numpy(each).to(self.device) for each in loss_gradient(*self._heads(hidden), self.free_parameters)
        )
        by_values = by_values.unsqueeze(-1)
        of_heads = by_outputs.t() @ hidden[0], by_outputs.sum(0), by_values.t() @ hidden[-1], by_values.sum(0)
        by_hidden: Sequence[Tensor] = [by_outputs @ policy_weight, by_values * value_weight]
        if len(hidden) == 1:
            by_hidden = [by_hidden[0] + by_hidden[1]]
        of_recurrence: Sequence[Tensor] = []
        if self.recurrence is not None:
            operands = [*features, *self.recurrence.parameters()]
            gradients = torch.autograd.grad(hidden, operands, by_hidden, materialize_grads=True)
            by_hidden, of_recurrence = gradients[: len(features)], gradients[len(features) :]
        of_trunk = self.trunk.backward(activations, by_hidden)
        self.parameters.set_gradient([*of_trunk, *of_recurrence, *of_heads, by_free])

    @property
    def free_parameters(self) -> np.ndarray:
        """Parameters of the action distribution that depend on no observation, [k]."""
        return self._head[-1].numpy(force=True)

    def noise(self, shape: tuple[int, ...], generator: torch.Generator) -> np.ndarray:
        """Draw noise [*shape, outputs]; `actions.mode(outputs + noise)` is a sample of the policy."""
        return self.actions.noise(shape, self.free_parameters, generator)

    def _hidden(self, activations: Sequence[Tensor], memory: Memory | None) -> Sequence[Tensor]:
        """Return the inputs of the heads, and advance the memory of a recurrent policy."""
        features: Sequence[Tensor] = self.trunk.features(activations)
        if self.recurrence is not None:
            assert memory is not None
            with torch.no_grad():
                features, memory.state = self.recurrence.unroll(features, memory)
        return features

    def _mlp_heads(self, activations: Sequence[Tensor]) -> tuple[np.ndarray, np.ndarray]:
        return self._mlps[0].outputs(activations), self._mlps[1].outputs(activations)[:, 0]

    def _heads(self, hidden: Sequence[Tensor]) -> tuple[np.ndarray, np.ndarray]:
        outputs, values = functional.linear(hidden[0], *self._head[:2]), functional.linear(hidden[-1], *self._head[2:4])
        return outputs.numpy(force=True), values.numpy(force=True)[:, 0]
