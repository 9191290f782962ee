"""Networks between observations and the heads of a policy."""

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from galampi.environments.observation_encoding import Encoding, Part, is_within, part_name
from galampi.errors import UserError
from galampi.job import NetworkSettings
from galampi.learning.networks.architectures import image_layers, sees_images, vector_layers
from galampi.learning.networks.layers import BuiltInLayer, Columns, Convolution, Dense, as_rows, squares
from galampi.learning.networks.modules import ModuleLayer, MultiInput
from galampi.learning.networks.parameters import Array, Block
from galampi.learning.networks.small_dense import MAX_WEIGHTS, SmallDense
from galampi.learning.networks.user_network import make_user_module

Tensor = torch.Tensor
Layer = BuiltInLayer | ModuleLayer | Columns


class _Step(NamedTuple):
    """Layer, its weights, their gradients, and the indices of its input and output among the activations."""

    layer: Layer
    weights: list[Array]
    gradients: list[Array]
    before: int
    after: int


class Trunk:
    """One network for policy and value, or one for each, over the same observations.

    The activations are the input, then the output of each layer. Bytes are not divided by 255: bfloat16 holds them
    exactly, and the first weights include the factor.

    Attributes:
        networks: Layers of each network. They differ only if that of the policy begins with `Columns`.
        blocks: Blocks of the flat vector.
        widths: Length of the features of each network.
        features_scale: Factor that the features lack if there is no layer that includes it.
        input_shape, input_scale: Shape of an observation for the exported network, and factor on it.
    """

    def __init__(
        self, networks: Sequence[Sequence[Layer]], encoding: Encoding, device: torch.device, precision: torch.dtype
    ) -> None:
        self.networks, self._encoding, self._device, self._precision = networks, encoding, device, precision
        self._first = networks[-1][0] if networks[-1] else None
        self._is_numpy = isinstance(self._first, SmallDense)
        self.input_shape, self.input_scale = encoding.shape, encoding.scale
        input_shape, input_type = encoding.shape, precision
        if isinstance(self._first, Convolution):
            input_shape = self._first.input_shape
        elif isinstance(self._first, ModuleLayer):
            input_type = torch.uint8 if encoding.dtype == np.uint8 else torch.float32
        else:
            input_shape = self.input_shape = (math.prod(encoding.shape),)
        self._activation_types = [(input_shape, input_type)]
        self.features_scale = 1.0 if self._first else encoding.scale
        self.blocks: list[Block] = []
        self._blocks_of_steps: list[slice] = []
        self._steps: list[list[_Step]] = [[] for _ in networks]
        self._ends: list[int] = []
        for layers, steps in zip(networks, self._steps, strict=True):
            before = 0
            for layer in layers:
                start, after = len(self.blocks), len(self._activation_types)
                self.blocks += layer.blocks(1.0 if before else encoding.scale)
                self._activation_types.append((layer.output_shape, precision))
                steps.append(_Step(layer, [], [], before, after))
                self._blocks_of_steps.append(slice(start, len(self.blocks)))
                before = after
            self._ends.append(before)
        self.widths = [math.prod(self._activation_types[end][0]) for end in self._ends]

    @property
    def policy_columns(self) -> np.ndarray:
        """Columns of an encoded observation that the policy sees, if the value network sees more."""
        assert isinstance(self.networks[0][0], Columns)
        return self.networks[0][0].indices

    def bind(self, weights: Sequence[Array], gradients: Sequence[Array]) -> None:
        """Use the working copies of `blocks` as weights, and write their gradients to `gradients`."""
        for step, own in zip(itertools.chain(*self._steps), self._blocks_of_steps, strict=True):
            step.weights[:], step.gradients[:] = weights[own], gradients[own]
            if isinstance(step.layer, ModuleLayer):
                step.layer.bind(step.weights)

    def new_activations(self, *batch_shape: int) -> list[Array]:
        """Allocate the activations [*batch_shape, ...]."""
        tensors = [
            torch.zeros(*batch_shape, *shape, dtype=dtype, device=self._device)
            for shape, dtype in self._activation_types
        ]
        return [each.numpy() for each in tensors] if self._is_numpy else tensors

    @property
    def row_bytes(self) -> int:
        """Memory for the activations of one observation."""
        return sum(math.prod(shape) * dtype.itemsize for shape, dtype in self._activation_types)

    def encode(self, observations: np.ndarray, out: Array) -> None:
        """Write encoded observations [N, ...] as the first activation, for convolutions as `squares`."""
        if isinstance(self._first, Convolution):
            observations = squares(observations, self._first.square, self._first.input_shape[:2])
        elif not isinstance(self._first, ModuleLayer):
            observations = self._flatten(observations)
        observations = observations.reshape(out.shape)
        if self._is_numpy:
            out[...] = observations
        else:
            out.copy_(torch.from_numpy(observations), non_blocking=True)

    def _flatten(self, observations: np.ndarray) -> np.ndarray:
        return observations.transpose(0, 2, 3, 1) if self._encoding.channels_last else observations

    @property
    def input_order(self) -> np.ndarray:
        """Input [length] of a network without convolutions for each number of an observation in its space."""
        return np.argsort(self._flatten(self._encoding.indices[None]).ravel())

    def in_input_layout(self, values: np.ndarray) -> np.ndarray:
        """Return one value for each number of an encoded observation as [*input_shape].

        An exported network without convolutions takes images in the layout of the observation space.
        """
        if len(self.input_shape) > 1:
            return values.reshape(self.input_shape)
        return values.ravel()[np.argsort(self._encoding.indices.ravel())]

    def forward(self, activations: Sequence[Array], networks: slice = slice(None)) -> None:
        """Fill the activations [N, ...] of some networks."""
        for steps in self._steps[networks]:
            for layer, weights, _, before, after in steps:
                layer.forward(activations[before], activations[after], *weights)

    def features(self, activations: Sequence[Array]) -> list[Array]:
        """Return the features of each network, [N, F], from activations that `forward` filled."""
        return [as_rows(activations[end]) for end in self._ends]

    def backward(self, activations: Sequence[Array], gradients: Sequence[Array]) -> None:
        """Write the gradients of the weights for the gradients of each network's features, [N, F]."""
        for steps, of_features in zip(self._steps, gradients, strict=True):
            gradient = of_features
            for layer, weights, by_weights, before, after in reversed(steps):
                x, y = activations[before], activations[after]
                gradient = layer.backward(gradient, x, y, before > 0, *weights, *by_weights)

    @property
    def _constants(self) -> list[tuple[Tensor, Tensor]]:
        return [each for layer in itertools.chain(*self.networks) for each in getattr(layer, "constants", ())]

    @property
    def constants(self) -> np.ndarray:
        """Buffers of your own module as bytes, [C] uint8; empty for built-in networks."""
        return np.concatenate([np.zeros(0, np.uint8), *(_bytes(original).numpy() for original, _ in self._constants)])

    def load_constants(self, values: np.ndarray) -> None:
        """Compute with the constants of another trunk; raise UserError if they have another size."""
        if len(values) != len(self.constants):
            raise UserError(
                f"network.kind: the constants (buffers) of the network take {len(self.constants)} bytes; the stored "
                f"ones take {len(values)}"
            )
        rest = torch.from_numpy(np.array(values))
        for original, buffer in self._constants:
            _bytes(original).copy_(rest[: original.nbytes])
            buffer.copy_(original)
            rest = rest[original.nbytes :]


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.view(-1).view(torch.uint8)


def make_trunk(
    network: NetworkSettings, encoding: Encoding, *, seed: int, device: torch.device, precision: torch.dtype
) -> Trunk:
    """Create the trunk of a job, with weights and activations on a device and in a precision.

    Torch modules draw their initial values with `seed`, which is the same on all ranks. Raise UserError if the network
    does not fit the observations, or your own module fails.
    """
    is_separate = not encoding.images if network.separate == "auto" else network.separate
    encodings = [encoding] * (1 + is_separate)
    if network.critic_keys:
        seen = _parts_of_policy(network, encoding)
        encodings = [encoding.of_parts(seen), encoding]
    networks: list[Sequence[Layer]] = []
    seeds = seed, int(np.random.SeedSequence([seed, 1]).generate_state(1)[0])
    for own, own_seed in zip(encodings, seeds, strict=False):
        layers: Sequence[Layer] | None = _built_in_layers(network, own)
        if layers is None:
            # Modules draw their initial values from torch's global generator.
            with torch.random.fork_rng(devices=[]):
                torch.manual_seed(own_seed)
                module = make_user_module(network, own) if ":" in network.kind else MultiInput(own, network)
                layers = [ModuleLayer(module, own, device, precision)]
        networks.append(layers)
    is_small = all(isinstance(each, Dense) and each.num_weights <= MAX_WEIGHTS for own in networks for each in own)
    if is_small and (network.recurrent, device.type, precision) == ("none", "cpu", torch.float32):
        networks = [
            [SmallDense(each.weight_shape, "tanh") for each in own if isinstance(each, Dense)] for own in networks
        ]
    if network.critic_keys:
        networks[0] = [Columns(np.r_[*(part.columns for part in seen)]), *networks[0]]
    return Trunk(networks, encoding, device, precision)


def _parts_of_policy(network: NetworkSettings, encoding: Encoding) -> list[Part]:
    """Return the parts of an observation outside `network.critic_keys`; raise UserError if those are wrong."""
    paths = (part.keys[: depth + 1] for part in encoding.parts for depth in range(len(part.keys)))
    known = sorted({part_name(path) for path in paths if isinstance(path[-1], str)})
    if unknown := [key for key in network.critic_keys if key not in known]:
        allowed = f"must be among the observation's keys, {known}" if known else "the observation is no Dict"
        raise UserError(f"network.critic_keys has {unknown[0]!r}; {allowed}")
    if network.separate is False:
        raise UserError("network.critic_keys needs separate networks, but network.separate is false")
    seen = [part for part in encoding.parts if not is_within(part.name, network.critic_keys)]
    if not seen:
        raise UserError(f"network.critic_keys is {list(network.critic_keys)}; must leave a key for the policy")
    return seen


def _built_in_layers(network: NetworkSettings, encoding: Encoding) -> list[BuiltInLayer] | None:
    """Return the layers of a network with a hand-written backward pass; None for others."""
    if ":" in network.kind:
        return None
    if not sees_images(network, encoding):
        return vector_layers(network, math.prod(encoding.shape))
    if (
        network.hidden_sizes != NetworkSettings().hidden_sizes
        and (encoding.is_image or network.kind != "auto")
        and all(part.kind == "image" for part in encoding.parts)
    ):
        raise UserError(
            f"network.hidden_sizes does nothing: observations are images, for which network.kind {network.kind!r} "
            "takes a cnn"
        )
    return image_layers(network, encoding.shape) if encoding.is_image else None
