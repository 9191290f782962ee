"""Actor-critic policy over one flat parameter vector: normalisation, network, and distribution of actions."""

from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi.environments.observation_encoding import Encoding
from galampi.job import NetworkSettings
from galampi.learning.actions import ActionDistribution
from galampi.learning.networks.actor_critic import ActorCritic, head_blocks
from galampi.learning.networks.parameters import Array, FlatParameters
from galampi.learning.networks.recurrence import Recurrence
from galampi.learning.networks.trunk import make_trunk
from galampi.learning.normalization import Normalization, Normalized

_NOTHING = Normalized()


class TrainablePolicy:
    """Policy and value function.

    Attributes:
        encoding: Encoding of the observations, before they are normalised.
        parameters: Flat parameter vector.
        normalization: Normalisation of observations and rewards.
        actions: Distribution of the actions.
        log_std: [k] log standard deviations of continuous actions; a view of the flat vector.
        generator: Random generator for actions and minibatches.
        trunk: Networks between observations and features.
        recurrence: Recurrent layer between trunk and heads, or None.
        device: Device of the network.
        network: Forward and backward pass.
    """

    def __init__(
        self,
        network: NetworkSettings,
        encoding: Encoding,
        action_space: gym.Space[Any],
        *,
        seed: int,
        device: torch.device,
        precision: torch.dtype,
        action_seed: int | tuple[int, ...] = 0,
        scales_actions: bool = True,
        normalized: Normalized = _NOTHING,
        num_extra: int = 0,
    ) -> None:
        """Create the network.

        The initial parameters depend on `seed`, which is the same on all ranks, and the actions on `action_seed`, which
        is not. `num_extra` reserves that many values after `z`; see `FlatParameters`. Raise UserError if the network
        does not fit the observations or the actions.
        """
        entropy = np.random.SeedSequence(action_seed).generate_state(1, np.uint64)
        self.generator = torch.Generator().manual_seed(int(entropy[0]))
        self.actions = ActionDistribution(action_space, is_scaled=scales_actions)
        self.device = device
        self.encoding = encoding
        if normalized.columns is not None or normalized.images:
            encoding = encoding.normalized()
        self.trunk = make_trunk(network, encoding, seed=seed, device=device, precision=precision)
        widths, scale = self.trunk.widths, self.trunk.features_scale
        blocks = list(self.trunk.blocks)
        self.recurrence: Recurrence | None = None
        if network.recurrent != "none":
            self.recurrence = Recurrence(network.recurrent, widths, network.recurrent_size, device, scale=scale)
            blocks += self.recurrence.blocks
            widths, scale = [network.recurrent_size] * len(widths), 1.0
        blocks += head_blocks(widths, self.actions.num_outputs, self.actions.num_continuous, scale)
        self.parameters = flat = FlatParameters(blocks, precision, device, seed, normalized.size, num_extra)
        statistics = slice(flat.num_parameters, flat.z.size)
        self.normalization = Normalization(
            normalized, flat.z[statistics], flat.gradient[statistics], self.trunk.arrange
        )
        self.log_std = flat.z[flat.num_parameters - self.actions.num_continuous : flat.num_parameters]
        self.network = ActorCritic(flat, self.trunk, self.recurrence)

    def encode(self, observations: np.ndarray, out: Array) -> None:
        """Normalise encoded observations [N, ...], and write them to `out`, the input of the network."""
        self.trunk.encode(observations, out, self.normalization.statistics)

    def noise(self, shape: tuple[int, ...]) -> np.ndarray:
        """Draw noise [*shape, outputs] for `actions.sample`."""
        return self.actions.noise(shape, self.generator)
